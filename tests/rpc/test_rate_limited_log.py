"""Log lines that unauthenticated clients can trigger are rate limited, so that they cannot fill the disk."""

from plasmacloud.base.logging import kept_events
from plasmacloud.rpc.rate_limited_log import BURST, PERIOD_S, RateLimitedLog


def test_excess_log_lines_are_dropped_and_counted() -> None:
    now = [5.0]
    log = RateLimitedLog(lambda: now[0])
    with kept_events() as events:
        for number in range(10 * BURST):
            log.info("refused", peer=f"host:{number}")
        assert len(events) == BURST
        assert not any("lines_left_out" in event for event in events)
        now[0] += PERIOD_S
        events.clear()
        for number in range(2):
            log.info("refused", peer=f"host:{number}")
    first, second = events
    assert first["lines_left_out"] == 9 * BURST
    assert "lines_left_out" not in second
