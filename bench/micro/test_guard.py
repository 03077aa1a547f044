"""The guard's cost per message, for appends on a follower and acknowledgements on the leader."""

from __future__ import annotations

import random
from typing import cast

from pytest_benchmark.fixture import BenchmarkFixture

from kvstore.protocol.model import Member
from kvstore.raft.elections import Elections
from kvstore.raft.engine import Engine
from kvstore.raft.guard import Guard
from kvstore.raft.log.wal import Wal
from kvstore.raft.model.fsm import EntryKind
from kvstore.raft.model.members import Configuration
from kvstore.raft.wire.messages import AppendEntries, AppendReply


class _Engine:
    term = 3
    commit_index = 999
    is_candidate = False

    def __init__(self, is_leader: bool) -> None:
        self.is_leader = is_leader

    def match_index(self, peer: str) -> int:
        return 999


class _Log:
    first_index = 1
    last_index = 1000
    last_term = 3
    durable_index = 1000

    def term_at(self, index: int) -> int | None:
        return 3 if 1 <= index <= 1000 else None


def _guard(is_leader: bool) -> Guard:
    engine = cast(Engine, _Engine(is_leader))
    log = cast(Wal, _Log())
    guard = Guard("n1", engine, log, Elections(random.SystemRandom(), 0.5, 1.0, 0.0))
    guard.members = Configuration.of(Member(name, "", "", "", voter=True) for name in ("n1", "n2", "n3"))
    return guard


def test_guard_append(benchmark: BenchmarkFixture) -> None:
    guard = _guard(is_leader=False)
    entry = bytes([EntryKind.DATA]) + bytes(32_768)
    message = AppendEntries(3, 999, 1000, 3, ((3, entry),))
    assert len(benchmark(guard.receive, "n2", message, 1.0)) == 2
    assert not guard.dropped


def test_guard_heartbeat(benchmark: BenchmarkFixture) -> None:
    guard = _guard(is_leader=False)
    assert len(benchmark(guard.receive, "n2", AppendEntries(3, 999, 1000, 3, ()), 1.0)) == 2
    assert not guard.dropped


def test_guard_acknowledgement(benchmark: BenchmarkFixture) -> None:
    guard = _guard(is_leader=True)
    assert len(benchmark(guard.receive, "n2", AppendReply(3, 1001, True), 1.0)) == 1
    assert not guard.dropped
