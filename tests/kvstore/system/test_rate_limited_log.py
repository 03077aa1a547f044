"""Tests for rate-limiting warnings that any client can trigger."""

from __future__ import annotations

from kvstore.system import rate_limited_log
from kvstore.system.rate_limited_log import LOG_EVERY_S, RateLimitedLog
from tests.kvstore.server.fakes import RecordingLog, World


def test_one_line_in_a_while_for_each_event_and_code() -> None:
    world, log = World(), RecordingLog()
    lines = RateLimitedLog(log, world)
    for number in range(1000):
        lines.warning("refused", "malformed", number=number)
    lines.warning("refused", "too_large", number=0)
    lines.warning("closed", "malformed", number=0)
    world.advance(LOG_EVERY_S + 0.1)
    lines.warning("refused", "malformed", number=1000)
    world.advance(LOG_EVERY_S + 0.1)
    lines.warning("refused", "malformed", number=1001)
    assert log.events == [
        ("warning", "refused", {"code": "malformed", "suppressed": 0, "number": 0}),
        ("warning", "refused", {"code": "too_large", "suppressed": 0, "number": 0}),
        ("warning", "closed", {"code": "malformed", "suppressed": 0, "number": 0}),
        ("warning", "refused", {"code": "malformed", "suppressed": 999, "number": 1000}),
        ("warning", "refused", {"code": "malformed", "suppressed": 0, "number": 1001}),
    ]


def test_very_many_codes_share_one_line() -> None:
    log = RecordingLog()
    lines = RateLimitedLog(log, World())
    for number in range(10 * rate_limited_log.KINDS_MAX):
        lines.warning("refused", f"made up {number}")
    assert len(log.events) == rate_limited_log.KINDS_MAX + 1
