from tests.auth.conftest import folder  # noqa: F401
