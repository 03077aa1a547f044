"""Estimates the real time from the wall clocks of a majority. The caller supplies all clock readings.

In each *round*, a node reads its own wall clock and polls the other voters. A voter reads its clock between the request
and the reply, which gives a lower and an upper bound for that clock. The result is an interval: a majority of the
clocks read at least `low_ms`, and a majority read at most `high_ms`. If most clocks are correct, the interval contains
the real time. With three voters, three readings yield the median, and two readings yield the range between them.

Readings from different rounds are never combined, because two clocks that were wrong at different times could then form
a majority. Between rounds, the estimate advances with the monotonic clock, so it does not follow wall clock jumps.
"""

from __future__ import annotations

from collections.abc import Set
from typing import NamedTuple

# Clocks within this tolerance are treated as equal. NTP keeps them closer than this.
TOLERANCE_MS = 25
# With a longer round trip, a reading is too imprecise to be treated as equal to ours.
_ROUND_TRIP_MAX_MS = 200
# Bounds widen by this fraction of their age, which exceeds the drift of any monotonic clock.
DRIFT_RATE_MAX = 0.01
# How long an estimate is preferred to newer, less precise ones. A round's first reply may come from a faulty clock.
_PRECISE_ESTIMATE_TTL_MS = 2_500
# Estimates expire at this age, because the clocks may have changed.
_ESTIMATE_TTL_MS = 5_000
# Maximum number of rounds awaiting replies. A round starts every second, and on every new connection.
_ROUNDS_MAX = 16


class Bounds(NamedTuple):
    """An interval that contains the real time, in milliseconds since the Unix epoch."""

    low_ms: int
    high_ms: int


class _Estimate(NamedTuple):
    """The result of a round. `at_ms` is monotonic; the other fields are wall clock offsets from it, in milliseconds."""

    at_ms: float
    low: float
    high: float
    own: float


class Clocks:
    """One node's view of the voters' clocks.

    `ClockPoller` keeps `voters` up to date. `now` is always the monotonic time in seconds.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self.voters: Set[str] = frozenset()
        self._rounds: dict[int, dict[str, tuple[float, float]]] = {}
        self._estimate: _Estimate | None = None

    def discard_estimate(self) -> None:
        self._estimate = None

    def start_round(self, now: float, wall_ms: int) -> int:
        """Start a round and return its id: the monotonic time in microseconds, so that restarts do not reuse ids."""
        round_id = int(now * 1e6)
        own_offset = wall_ms - now * 1000
        self._rounds.setdefault(round_id, {self._name: (own_offset, own_offset)})
        if len(self._rounds) > _ROUNDS_MAX:
            del self._rounds[next(iter(self._rounds))]
        return round_id

    def record_reply(self, peer: str, round_id: int, wall_ms: int, now: float) -> None:
        readings = self._rounds.get(round_id)
        if readings is None or peer in readings:
            return
        at_ms = round_id / 1000
        own_offset = readings[self._name][0]
        low = wall_ms - now * 1000
        high = wall_ms - at_ms
        is_equal = high - low <= _ROUND_TRIP_MAX_MS and low - TOLERANCE_MS <= own_offset <= high + TOLERANCE_MS
        readings[peer] = (own_offset, own_offset) if is_equal else (low, high)
        votes = [reading for name, reading in readings.items() if name in self.voters]
        majority = len(self.voters) // 2 + 1
        if len(votes) < majority:
            return
        low = sorted(vote[0] for vote in votes)[-majority]
        high = sorted(vote[1] for vote in votes)[majority - 1]
        previous = self._estimate
        if previous is not None:
            age_ms = at_ms - previous.at_ms
            if age_ms < 0 or (
                age_ms < _PRECISE_ESTIMATE_TTL_MS
                and high - low > previous.high - previous.low + 2 * DRIFT_RATE_MAX * age_ms
            ):
                return
        self._estimate = _Estimate(at_ms, low, high, own_offset)

    def bounds(self, now: float, wall_ms: int) -> Bounds | None:
        """Return the bounds of the real time, or None if no majority has responded recently.

        If a majority confirms this node's wall clock, both bounds are `wall_ms`. A sole voter is its own majority.
        """
        if len(self.voters) == 1 and self._name in self.voters:
            return Bounds(wall_ms, wall_ms)
        estimate = self._estimate
        now_ms = now * 1000
        if estimate is None or now_ms - estimate.at_ms > _ESTIMATE_TTL_MS:
            return None
        drift_ms = (now_ms - estimate.at_ms) * DRIFT_RATE_MAX
        low_ms = now_ms + estimate.low - drift_ms
        high_ms = now_ms + estimate.high + drift_ms
        if high_ms - TOLERANCE_MS <= wall_ms <= low_ms + TOLERANCE_MS:
            return Bounds(wall_ms, wall_ms)
        if wall_ms > now_ms + estimate.own + drift_ms + TOLERANCE_MS:
            # This clock has jumped since the round. The others may have too, for example if their host was suspended.
            high_ms = max(high_ms, wall_ms)
        return Bounds(int(low_ms), int(high_ms) + 1)
