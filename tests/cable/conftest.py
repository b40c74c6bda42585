import pytest


@pytest.fixture(autouse=True)
def no_unexpected_errors(caplog):
    """Fail a test during which the broker or asyncio logged an exception."""
    yield
    assert not [record for record in caplog.get_records("call") if record.exc_info]
