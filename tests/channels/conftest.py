import logging

import pytest


@pytest.fixture(autouse=True)
def no_logged_errors(caplog):
    yield
    assert [record for record in caplog.get_records("call") if record.levelno >= logging.ERROR] == []
