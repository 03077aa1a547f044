"""Checks Redis time (`kvstore/redis/node/time.py`) against the real time of the simulation."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvstore.redis.node.time import RedisTime
from tests.campaigns.simulation.checks.ledger import Broken

if TYPE_CHECKING:
    from tests.campaigns.simulation.cluster.world import World

RULE = "redis time"
# A node uses a reading of the clocks for 5 s.
_REMEMBERED_S = 6.0
# Clocks that differ by 25 ms count as equal, and a slow response hides a difference of 200 ms.
_SLACK_MS = 250


class RedisTimeCheck:
    """Compares the time of each entry with the real time at which its leader has stamped it."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._proposed: dict[int, tuple[int, bool]] = {}  # hash of a payload -> real time, whether clocks were right
        self._last: RedisTime | None = None
        self._may_be_ahead = False

    def proposed(self, payload: bytes, voters: int) -> None:
        """Note that a leader has just stamped an entry."""
        world = self._world
        machines = *world.machines.values(), *world.retired  # a reading of a clock outlasts its machine
        wrong = sum(machine.clock.was_wrong(_REMEMBERED_S) for machine in machines)
        are_right = wrong <= (1 if voters > 1 else 0)
        self._proposed[hash(payload)] = (world.time.wall_ms(), are_right)
        if not are_right:
            self._may_be_ahead = True  # for good, because Redis time never goes back
            world.history.wrong_times_s.append(world.time.now_s)

    def applied(self, who: str, index: int, payload: bytes, time: RedisTime | None) -> None:
        """Check the state's Redis time after a DATA entry that was applied for the first time. Raises `Broken`."""
        last, self._last = self._last, time
        real_ms, are_right = self._proposed.pop(hash(payload), (0, False))
        if last is not None and (time is None or time.now_ms < last.now_ms):
            raise Broken(RULE, f"entry {index} sets Redis time back from {last} to {time} on {who}", index)
        if time is None or time == last or not are_right:  # an entry without clocks leaves the time as it is
            return
        ahead_ms = time.now_ms - self._world.time.wall_ms()
        if ahead_ms > _SLACK_MS and not self._may_be_ahead:
            raise Broken(RULE, f"after entry {index}, Redis time is {ahead_ms} ms ahead on {who}", index)
        if real_ms - time.now_ms > time.doubt_ms + _SLACK_MS:
            message = f"after entry {index}, Redis time is {real_ms - time.now_ms} ms behind on {who}"
            raise Broken(RULE, f"{message}, but admits only {time.doubt_ms} ms", index)
