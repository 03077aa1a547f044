"""A simulated cluster in which each node's disk has its own latency."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvstore.raft.node import RaftNode
from kvstore.system.env import Environment
from tests.kvstore.raft.cluster import Cluster
from tests.kvstore.raft.fixtures import Outcome
from tests.support.fakes.network import VirtualTime


class SlowScheduler:
    """One node's scheduler. Work in a thread takes `delay_s`, and a flush takes an additional `flush_s`."""

    def __init__(self, time: VirtualTime) -> None:
        self._time = time
        self.call_soon = time.call_soon
        self.call_later = time.call_later
        self.delay_s = self.flush_s = 0.0
        self.cpu_wait_s = 0.0  # the part of `delay_s` spent waiting for a CPU
        self.jitter_s: Callable[[], float] = lambda: 0.0

    def run_in_thread(self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], None]) -> None:
        result = work()
        is_sync = isinstance(result, tuple)  # a sync returns its timings as a tuple
        duration_s = self.delay_s + self.jitter_s() + (0 if is_sync else self.flush_s)
        self._time.call_later(duration_s, done, (duration_s, duration_s - self.cpu_wait_s) if is_sync else result, None)


class SlowDiskCluster(Cluster):
    """A cluster whose nodes always sync in a thread."""

    def __init__(self, voters: str = "abc", seed: int = 1) -> None:
        super().__init__(voters, seed=seed)
        self.schedulers = {name: SlowScheduler(self.time) for name in voters}
        self.start(*voters)
        self.make_leader("a")
        self.commit("first")
        self.time.advance(2.0)

    def environment(self, name: str) -> Environment:
        return Environment(self.time, self.rng, self.schedulers[name], self.network.host(name), self.disk(name))

    def start(self, *names: str, **options: Any) -> list[RaftNode]:
        nodes = super().start(*names, **options)
        for name in names:
            self.machine(name).is_compacting = lambda: True  # type: ignore[method-assign]
        return nodes

    def write(self, within_s: float) -> float:
        """Retry a write on the current leader until it commits, as a client would. Return the elapsed seconds."""
        attempts: list[Outcome] = []

        def has_committed() -> bool:
            if attempts and (not attempts[-1].is_done or attempts[-1].is_ok):
                return attempts[-1].is_done
            if self.leader is not None and self.leader.accepting:
                attempts.append(self.propose(self.leader, "write"))
            return False

        return self.until(has_committed, within_s)

    def keep_writing(self, for_s: float, interval_s: float = 0.0, *, is_sequential: bool = True) -> None:
        end = self.time.monotonic() + for_s
        while self.time.monotonic() < end:
            if is_sequential:
                self.write(within_s=10.0)
            elif self.leader is not None:
                self.propose(self.leader, "write")
            self.time.advance(interval_s)

    def alarms(self) -> set[str]:
        return {alarm for node in self.nodes.values() for alarm in node.status().alarms}
