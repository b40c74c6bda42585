"""The delays between attempts."""

import pytest

from broker.runtime.backoff import Backoff


@pytest.mark.parametrize(("factor", "full_delays"), [(2, [1, 2, 4, 5, 5]), (1.5, [1, 1.5, 2.25, 3.375, 5])])
def test_delay_grows_to_the_maximum_and_starts_again_after_a_reset(factor, full_delays):
    backoff = Backoff(1, 5, factor)
    assert [backoff.full_delay(failures) for failures in range(1, 6)] == full_delays
    for _ in range(20):
        assert all(full / 2 <= backoff.next_delay() <= full for full in full_delays)
        assert backoff.failures == 5
        backoff.reset()


def test_peers_that_fail_together_wait_for_different_times():
    assert len({Backoff(1, 5).next_delay() for _ in range(10)}) > 1


def test_delay_stays_at_the_maximum_in_a_long_outage():
    assert Backoff(0.001, 3600).full_delay(1_000_000) == 3600
