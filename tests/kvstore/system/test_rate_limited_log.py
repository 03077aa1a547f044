from __future__ import annotations

from kvstore.system import rate_limited_log
from kvstore.system.rate_limited_log import LOG_INTERVAL_S, RateLimitedLog
from tests.kvstore.server.fakes import RecordingLog, World


def test_each_event_and_code_is_logged_once_per_interval() -> None:
    world = World()
    log = RecordingLog()
    limited_log = RateLimitedLog(log, world)
    for number in range(1000):
        limited_log.warning("refused", "malformed", number=number)
    limited_log.warning("refused", "too_large", number=0)
    limited_log.warning("closed", "malformed", number=0)
    world.advance(LOG_INTERVAL_S + 0.1)
    limited_log.warning("refused", "malformed", number=1000)
    world.advance(LOG_INTERVAL_S + 0.1)
    limited_log.warning("refused", "malformed", number=1001)
    assert log.events == [
        ("warning", "refused", {"code": "malformed", "suppressed": 0, "number": 0}),
        ("warning", "refused", {"code": "too_large", "suppressed": 0, "number": 0}),
        ("warning", "closed", {"code": "malformed", "suppressed": 0, "number": 0}),
        ("warning", "refused", {"code": "malformed", "suppressed": 999, "number": 1000}),
        ("warning", "refused", {"code": "malformed", "suppressed": 0, "number": 1001}),
    ]


def test_codes_beyond_the_limit_share_one_line() -> None:
    log = RecordingLog()
    limited_log = RateLimitedLog(log, World())
    for number in range(10 * rate_limited_log.KINDS_MAX):
        limited_log.warning("refused", f"made up {number}")
    assert len(log.events) == rate_limited_log.KINDS_MAX + 1
