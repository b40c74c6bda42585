"""Forwards and the Spark pipeline read time zones alike."""

import pytest

from broker.forwards import zones
from spark.silver import times


@pytest.mark.parametrize("name", ["utc", "Z", "GMT", "+01:00", "-0330", "+5", "UTC+2", "Europe/Berlin"])
def test_both_read_the_same_zone(name):
    assert zones.parse_zone(name) == times.parse_zone(name)


@pytest.mark.parametrize("name", ["Berlin", "Europe", "+24:00", "+01:60", ""])
@pytest.mark.parametrize("module", [zones, times])
def test_both_refuse_the_same_name(module, name):
    with pytest.raises(ValueError):
        module.parse_zone(name)
