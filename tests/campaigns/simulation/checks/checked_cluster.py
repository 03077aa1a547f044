"""A small cluster of real `RaftNode`s in virtual time, used to test the checks themselves."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from kvstore.raft.log.wal import Wal
from kvstore.raft.node import RaftNode
from kvstore.raft.wire import messages
from tests.campaigns.simulation.checks.ledger import InvariantViolation
from tests.campaigns.simulation.checks.process import ProcessMonitor
from tests.campaigns.simulation.checks.rules import RULES, Checks
from tests.campaigns.simulation.report.outcome import Counts, Violation
from tests.kvstore.raft.cluster import Cluster

# Small segments save memory, because fake disks store the zero padding. They also exercise segment rotation.
SEGMENT_BYTES = 4096


class CheckedCluster(Cluster):
    """A `Cluster` that runs the checks after each callback, as `World` does."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.counts = Counts()
        self.machines: dict[str, Any] = {}
        self.checks = Checks(self)  # type: ignore[arg-type]
        step = self.time._step

        def step_and_check(until_s: float) -> bool:
            stepped = step(until_s)
            self.run_checks()
            return stepped

        self.time._step = step_and_check  # type: ignore[method-assign]

    def run_checks(self) -> None:
        for machine in self.machines.values():
            if machine.node is not None:
                self.checks.observe(machine)

    def start(self, *names: str, **kwargs: Any) -> list[RaftNode]:
        with mock.patch.dict(Wal.open.__func__.__kwdefaults__, segment_bytes=SEGMENT_BYTES):  # type: ignore[attr-defined]
            nodes = super().start(*names, **kwargs)
        for name, node in zip(names, nodes, strict=True):
            machine = self.machines.setdefault(name, SimpleNamespace(name=name, expected_failures=set()))
            machine.is_initial_member = bool(node.config.founders)
            machine.files, machine.node = self.disk(name), SimpleNamespace(raft=node)
            self.checks.on_boot(machine)
        return nodes

    def crash(self, name: str, *args: Any, **kwargs: Any) -> None:
        self.checks.on_crash(self.machines[name])
        self.machines[name].node = None
        super().crash(name, *args, **kwargs)

    def monitor(self, name: str) -> ProcessMonitor:
        return self.checks.monitors[name]

    def wait_for_leader_other_than(self, name: str) -> None:
        self.until(lambda: any(node.is_leader for other, node in self.nodes.items() if other != name))

    def silence(self, sender: str, *receivers: str) -> None:
        for receiver in receivers:
            self.network.cut(sender, receiver, one_way=True)


def start_cluster(voters: str = "abc", **kwargs: Any) -> CheckedCluster:
    """Return a cluster led by node a, with three committed proposals."""
    cluster = CheckedCluster(voters, **kwargs)
    cluster.start(*voters)
    cluster.make_leader("a")
    cluster.commit("one", "two", "three")
    return cluster


def cluster_with_uncommitted(*texts: str) -> CheckedCluster:
    """Return a cluster in which leader a and follower b hold entries that cannot commit, because a gets no replies."""
    cluster = start_cluster()
    cluster.network.cut("a", "c")
    cluster.silence("b", "a")
    for text in texts:
        cluster.propose(cluster.nodes["a"], text)
    last_index = cluster.wal("a").last_index + len(texts)
    cluster.until(lambda: cluster.wal("b").last_index == last_index)
    cluster.time.advance(0.01)
    assert cluster.nodes["b"].committed < last_index
    return cluster


@contextmanager
def expect_violation(rule: str, *fragments: str) -> Iterator[None]:
    assert rule in RULES
    with pytest.raises(Violation) as caught:
        yield
    assert caught.value.rule == rule, caught.value
    for fragment in fragments:
        assert fragment in caught.value.message


@contextmanager
def expect_broken_rule(rule: str) -> Iterator[None]:
    assert rule in RULES
    with pytest.raises(InvariantViolation) as caught:
        yield
    assert caught.value.rule == rule, caught.value


def send_and_check(cluster: CheckedCluster, name: str, peer: str, message: messages.Message) -> None:
    cluster.nodes[name].peers.transport.send(peer, messages.encode(message))
    cluster.run_checks()
