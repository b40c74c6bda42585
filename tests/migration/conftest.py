from tests.bridge.conftest import site as site
from tests.end_to_end.conftest import certificates as certificates
from tests.end_to_end.conftest import loop_thread as loop_thread
