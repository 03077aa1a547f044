"""Checks Redis time (`kvstore/redis/node/time.py`) against the simulation's true time."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvstore.redis.node.time import RedisTime
from tests.campaigns.simulation.checks.ledger import InvariantViolation

if TYPE_CHECKING:
    from tests.campaigns.simulation.cluster.world import World

RULE = "redis time"
# Slightly longer than the 5 s for which a node reuses a clock sample.
_SAMPLE_LIFETIME_S = 6.0
# Clocks within 25 ms count as equal, and a slow response can hide a further 200 ms.
_SLACK_MS = 250


class RedisTimeCheck:
    """Compares each entry's time with the true time at which the leader stamped it."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._proposals: dict[int, tuple[int, bool]] = {}  # payload hash -> (true time, clocks were correct)
        self._last_time: RedisTime | None = None
        self._may_be_ahead = False

    def on_proposed(self, payload: bytes, voter_count: int) -> None:
        world = self._world
        machines = *world.machines.values(), *world.retired  # a clock sample can outlive its machine
        wrong_clock_count = sum(machine.clock.was_wrong(_SAMPLE_LIFETIME_S) for machine in machines)
        clocks_ok = wrong_clock_count <= (1 if voter_count > 1 else 0)
        self._proposals[hash(payload)] = (world.time.wall_ms(), clocks_ok)
        if not clocks_ok:
            self._may_be_ahead = True  # permanently, because Redis time never decreases
        # Until real time has caught up with such a leap, the clocks cannot correct a script's estimate of Redis time.
        is_ahead = self._last_time is not None and self._last_time.now_ms - world.time.wall_ms() > _SLACK_MS
        if not clocks_ok or is_ahead:
            world.history.skewed_times_s.append(world.time.now_s)

    def on_applied(self, node_name: str, index: int, payload: bytes, time: RedisTime | None) -> None:
        """Check Redis time after a DATA entry is applied for the first time. Raises `InvariantViolation`."""
        last, self._last_time = self._last_time, time
        real_ms, clocks_ok = self._proposals.pop(hash(payload), (0, False))
        if last is not None and (time is None or time.now_ms < last.now_ms):
            raise InvariantViolation(
                RULE, f"entry {index} sets Redis time back from {last} to {time} on {node_name}", index
            )
        if time is None or time == last or not clocks_ok:  # entries without clock samples do not change it
            return
        ahead_ms = time.now_ms - self._world.time.wall_ms()
        if ahead_ms > _SLACK_MS and not self._may_be_ahead:
            raise InvariantViolation(
                RULE, f"after entry {index}, Redis time is {ahead_ms} ms ahead on {node_name}", index
            )
        if real_ms - time.now_ms > time.doubt_ms + _SLACK_MS:
            message = f"after entry {index}, Redis time is {real_ms - time.now_ms} ms behind on {node_name}"
            raise InvariantViolation(RULE, f"{message}, but its uncertainty is only {time.doubt_ms} ms", index)
