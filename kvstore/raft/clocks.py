"""Finds the time that the wall clocks of a majority confirm. Pure: the caller passes its clocks' readings in.

In a *round*, a node reads its own wall clock, and asks the other voters for theirs. Each of them reads its clock
between the request and the response. So the node knows a lower and an upper bound for each clock. The result has two
times: a majority of the clocks is not before `low_ms`, and a majority is not after `high_ms`. If most clocks are right,
the real time lies between the two. With three responses of three, both are the middle clock. With two of three, they
are the two clocks.

Only the readings of one round count together. Otherwise two clocks that were wrong one after the other would make a
majority. Between rounds, the monotonic clock carries the result on, so a wall clock that jumps changes nothing.
"""

from __future__ import annotations

from collections.abc import Set
from typing import NamedTuple

# Clocks that differ by less count as equal. NTP keeps clocks closer than this.
EQUAL_MS = 25
# A slower response says too little about a clock to call it equal to ours.
_PROMPT_MS = 200
# Bounds widen by this fraction of their age. This is more than a monotonic clock runs fast or slow.
DRIFT = 0.01
# A result stays for this long if newer ones are less exact. The first response of a round may be that of a wrong clock.
_KEPT_MS = 2_500
# An older result does not count. The clocks or the voters may have changed since then.
_VALID_MS = 5_000
# Rounds that wait for responses. There is one round a second, and one for each new connection.
_ROUNDS_MAX = 16


class Bounds(NamedTuple):
    """The real time is between these two, in milliseconds since 1970."""

    low_ms: int
    high_ms: int


class _Result(NamedTuple):
    """`low`, `high` and `own` are wall clocks minus the monotonic clock, in milliseconds. `at_ms` is monotonic."""

    at_ms: float
    low: float
    high: float
    own: float


class Clocks:
    """The voters' clocks, as one node knows them. The node keeps `voters` up to date.

    `now` is always the monotonic time in seconds.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self.voters: Set[str] = frozenset()
        self._rounds: dict[int, dict[str, tuple[float, float]]] = {}
        self._result: _Result | None = None

    def begin_round(self, now: float, wall_ms: int) -> int:
        """Return the id of a new round. It is the monotonic time in microseconds, so a restart does not repeat it."""
        round_id, own = int(now * 1e6), wall_ms - now * 1000
        self._rounds.setdefault(round_id, {self._name: (own, own)})
        if len(self._rounds) > _ROUNDS_MAX:
            del self._rounds[next(iter(self._rounds))]
        return round_id

    def responded(self, peer: str, round_id: int, wall_ms: int, now: float) -> None:
        """Take a peer's reading of its wall clock."""
        readings = self._rounds.get(round_id)
        if readings is None or peer in readings:
            return
        at_ms, own = round_id / 1000, readings[self._name][0]
        low, high = wall_ms - now * 1000, wall_ms - at_ms
        is_equal = high - low <= _PROMPT_MS and low - EQUAL_MS <= own <= high + EQUAL_MS
        readings[peer] = (own, own) if is_equal else (low, high)
        votes = [reading for name, reading in readings.items() if name in self.voters]
        majority = len(self.voters) // 2 + 1
        if len(votes) < majority:
            return
        low = sorted(vote[0] for vote in votes)[-majority]
        high = sorted(vote[1] for vote in votes)[majority - 1]
        old = self._result
        if old is not None:
            age_ms = at_ms - old.at_ms
            if age_ms < 0 or (age_ms < _KEPT_MS and high - low > old.high - old.low + 2 * DRIFT * age_ms):
                return
        self._result = _Result(at_ms, low, high, own)

    def bounds(self, now: float, wall_ms: int) -> Bounds | None:
        """Return the bounds of the real time, or None if no majority has responded recently.

        If a majority confirms this node's wall clock, both bounds are `wall_ms`. A sole voter is its own majority.
        """
        if len(self.voters) == 1 and self._name in self.voters:
            return Bounds(wall_ms, wall_ms)
        result, now_ms = self._result, now * 1000
        if result is None or now_ms - result.at_ms > _VALID_MS:
            return None
        drift_ms = (now_ms - result.at_ms) * DRIFT
        low_ms, high_ms = now_ms + result.low - drift_ms, now_ms + result.high + drift_ms
        if high_ms - EQUAL_MS <= wall_ms <= low_ms + EQUAL_MS:
            return Bounds(wall_ms, wall_ms)
        if wall_ms > now_ms + result.own + drift_ms + EQUAL_MS:
            # This clock has jumped since the round. So may all others have, for example after a pause of their host.
            high_ms = max(high_ms, wall_ms)
        return Bounds(int(low_ms), int(high_ms) + 1)
