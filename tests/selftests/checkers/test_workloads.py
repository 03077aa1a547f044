"""Tests that the workloads detect bugs in a store, and report none for a correct one.

They run against the embedded store, and against fake stores with one intermittent bug each. Every response from a buggy
store looks plausible in isolation: revisions increase, and reads report the latest one.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

import kvstore
from kvstore import Add, Client, Delete, Put, Range, RangeResult, Txn, TxnResult
from kvstore.protocol import model
from kvstore.protocol.codec import Read, Write
from kvstore.protocol.model import Mutation, Result
from tests.support.checkers.history import History, Outcome
from tests.support.checkers.verdict import Inconsistent
from tests.support.fakes.server import FakeCluster, FakeNode, FakeStore, apply_without_reply, respond, swallow
from tests.support.workloads import Workload, all_workloads
from tests.support.workloads.drive import drive

pytestmark = pytest.mark.slow

WORKERS = 8
STEPS = 400
# How long a worker waits before treating a response as lost.
TIMEOUT_S = 0.05
# The fake store has no leases and no watches.
FAKE_STORE_WORKLOADS = ("register", "append", "bank", "sale", "counters", "queue")


def build_workloads(*names: str, size: int = STEPS, timeout_s: float = 5.0) -> tuple[History, list[Workload]]:
    history = History(asyncio.get_running_loop().time)
    workloads = all_workloads(history, Random(1), size, timeout_s=timeout_s)
    return history, [workload for workload in workloads if not names or workload.name in names]


# Each of these operations must occur in some run. The rare ones average about two per run.
ALL_KINDS = {
    *("Get", "LocalGet", "Put", "Delete", "Swap", "Add"),
    "Steps",
    *("Transfer", "ReadAccounts"),
    *("Issue", "ReadCounter"),
    *("PutJob", "Take", "ReadQueue"),
    *("Grant", "Attach", "KeepAlive", "Read", "Revoke", "FinalRead"),
    "Change",
    *("Acquire", "FencedWrite", "ReadLock", "Release", "Abandon", "Evict"),
    "TakeBackup",
}
# Each operation occurs in over 80% of runs. No seed can guarantee it, because scheduling depends on the machine.
MAX_ROUNDS = 12


@pytest.mark.integration
async def test_workloads_pass_on_the_embedded_store(tmp_path: Path) -> None:
    kinds: set[str] = set()
    for round_number in range(MAX_ROUNDS):
        async with kvstore.open_embedded(str(tmp_path / str(round_number))) as kv:
            history, workloads = build_workloads()
            await drive([kv] * WORKERS, workloads, Random(round_number), 4 * STEPS)
        for workload in workloads:
            workload.check()
            assert workload.history.count(Outcome.OK) > STEPS / 10, workload.name
        results = {type(entry.result).__name__ for entry in history.entries}
        assert {"Rejection", "SoldOut", "SwapResult"} <= results
        assert history.count(Outcome.UNKNOWN, Outcome.OPEN) == 0
        assert history.count() >= STEPS
        kinds |= {type(entry.operation).__name__ for entry in history.entries if entry.is_ok}
        if kinds == ALL_KINDS:
            return
    assert kinds == ALL_KINDS


@pytest.mark.parametrize("seed", [1, 2, 3])
@pytest.mark.idle_clock
async def test_workloads_pass_when_responses_are_lost(seed: int) -> None:
    """One request in ten gets no response, and half of those take effect."""
    rng = Random(seed)

    def lossy(node: FakeNode, connection: object, frame: Write | Read) -> None:
        roll = rng.random()
        handler = swallow if roll < 0.05 else apply_without_reply if roll < 0.10 else respond
        handler(node, connection, frame)  # type: ignore[arg-type]

    async with FakeCluster() as cluster, kvstore.connect(cluster.endpoints) as kv:
        history, workloads = build_workloads(*FAKE_STORE_WORKLOADS, timeout_s=TIMEOUT_S)
        for workload in workloads:
            await workload.set_up(kv)
        cluster.nodes[0].always = lossy
        await drive([kv] * WORKERS, [_PreparedWorkload(workload, cluster) for workload in workloads], rng, STEPS)
    for workload in workloads:
        workload.check()
    assert history.count(Outcome.UNKNOWN) > STEPS / 50
    assert history.count(Outcome.FAILED) > 0


class _PreparedWorkload:
    """Wraps a workload that is already set up, and stops dropping responses before it finishes."""

    def __init__(self, workload: Workload, cluster: FakeCluster) -> None:
        self.name = workload.name
        self.history = workload.history
        self._workload = workload
        self._cluster = cluster
        self.step = workload.step
        self.check = workload.check

    async def set_up(self, kv: Client) -> None: ...

    async def finish(self, kv: Client) -> None:
        self._cluster.nodes[0].always = None
        await self._workload.finish(kv)


# --- stores with a bug ------------------------------------------------------------------------------------------------


class BuggyStore(FakeStore):
    """A store with a bug that triggers with a small probability."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.rng = Random(seed)
        self.trigger_count = 0

    def should_trigger(self, probability: float = 0.05) -> bool:
        # Wait until there is some data to lose.
        triggered = self.revision > 20 and self.rng.random() < probability
        self.trigger_count += triggered
        return triggered


class LosesWrites(BuggyStore):
    """Acknowledges a write without applying it."""

    def apply(self, session: int, seq: int, acked_below: int, request: Mutation) -> Result:
        before = self.records
        result = super().apply(session, seq, acked_below, request)
        if self.records is not before and self.should_trigger():
            self.history[-1] = dict(before)
        return result


class RepeatsWrites(BuggyStore):
    """Applies a write twice in a row, like a retry without deduplication."""

    def apply(self, session: int, seq: int, acked_below: int, request: Mutation) -> Result:
        result = super().apply(session, seq, acked_below, request)
        if isinstance(request, (Add, Txn)) and self.should_trigger():
            self._run_atomically(request)
        return result


class RepeatsWritesLater(BuggyStore):
    """Applies an acknowledged write again after some later ones."""

    delayed_write: Mutation | None = None

    def apply(self, session: int, seq: int, acked_below: int, request: Mutation) -> Result:
        result = super().apply(session, seq, acked_below, request)
        if isinstance(request, (Put, Delete, Add, Txn)):
            if self.delayed_write is None and self.should_trigger():
                self.delayed_write = request
            elif self.delayed_write is not None and self.rng.random() < 0.2:
                self._run_atomically(self.delayed_write)  # type: ignore[arg-type]
                self.delayed_write = None
        return result


class ServesStaleReads(BuggyStore):
    """Serves a read of the latest state from several revisions ago."""

    def read(self, request: Range | Txn) -> Result:
        if (isinstance(request, Range) and request.revision) or not self.should_trigger(0.1):
            return super().read(request)
        full_history = self.history
        self.history = full_history[:-6]
        try:
            result = super().read(request)
        finally:
            self.history = full_history
        if isinstance(result, RangeResult):
            return RangeResult(self.revision, result.records, result.count, result.more)
        assert isinstance(result, TxnResult)
        return TxnResult(self.revision, result.succeeded, result.results)


class TearsTransactions(BuggyStore):
    """Drops one write from a transaction, but acknowledges them all."""

    def apply(self, session: int, seq: int, acked_below: int, request: Mutation) -> Result:
        before = self.records
        result = super().apply(session, seq, acked_below, request)
        changed = sorted(key for key in before.keys() | self.records if before.get(key) != self.records.get(key))
        if len(changed) > 1 and self.should_trigger():
            torn = dict(self.records)
            key = self.rng.choice(changed)
            if key in before:
                torn[key] = before[key]
            else:
                del torn[key]
            self.history[-1] = torn
        return result


class IgnoresCompares(BuggyStore):
    def _txn(self, txn: Txn, staged: dict[bytes, model.Record], written: set[bytes], next_revision: int) -> TxnResult:
        if txn.compare and self.should_trigger(0.3):
            txn = Txn((), txn.success)
        return super()._txn(txn, staged, written, next_revision)


class IgnoresBounds(BuggyStore):
    """Lets an addition go below its minimum."""

    def _add(
        self, add: Add, staged: dict[bytes, model.Record], written: set[bytes], next_revision: int
    ) -> model.AddResult:
        old = staged.get(add.key)
        value = int(old.value) if old is not None else 0
        if add.min is not None and value + add.delta < add.min and self.should_trigger(0.5):
            add = Add(add.key, add.delta)
        return super()._add(add, staged, written, next_revision)


class RejectsValidAdditions(BuggyStore):
    def _add(
        self, add: Add, staged: dict[bytes, model.Record], written: set[bytes], next_revision: int
    ) -> model.AddResult:
        if add.min is not None and self.should_trigger(0.3):
            add = Add(add.key, add.delta, min=model.INT64_MAX)
        return super()._add(add, staged, written, next_revision)


class AppliesRejectedWrites(BuggyStore):
    def _run_atomically(self, request: model.Operation) -> Result:
        result = super()._run_atomically(request)
        if isinstance(request, (Txn, Put)) and not isinstance(result, RangeResult) and self.should_trigger():
            return model.ErrorResult("invalid_request", "refused for no reason", ())
        return result


RUNS_MAX = 10
DETECTED_BY = [
    (LosesWrites, ("register", "append", "bank", "sale", "counters", "queue")),
    (RepeatsWrites, ("register", "bank", "sale", "counters")),
    (RepeatsWritesLater, ("register", "bank", "sale", "counters")),
    (ServesStaleReads, ("register", "append", "bank", "sale", "counters", "queue")),
    (TearsTransactions, ("append", "bank", "sale", "counters", "queue")),
    (IgnoresCompares, ("register", "append", "bank", "queue")),
    (IgnoresBounds, ("register", "bank", "sale")),
    (RejectsValidAdditions, ("register", "sale")),
    (AppliesRejectedWrites, ("register", "append", "bank", "sale", "counters", "queue")),
]


@pytest.mark.parametrize(
    ("bug", "name"),
    [pytest.param(bug, name, id=f"{bug.__name__}-{name}") for bug, names in DETECTED_BY for name in names],
)
async def test_workload_detects_bug(bug: type[BuggyStore], name: str) -> None:
    """A bug is only detected if the wrong data is read in time, so several seeds are tried."""
    for seed in range(RUNS_MAX):
        store = bug(seed=3 + seed)
        async with FakeCluster(store=store) as cluster, kvstore.connect(cluster.endpoints) as kv:
            _, (workload,) = build_workloads(name, size=5 * STEPS)
            await drive([kv] * WORKERS, [workload], Random(4 + seed), STEPS)
        assert store.trigger_count
        with suppress(Inconsistent):
            workload.check()
            continue
        return
    pytest.fail(f"the bug went undetected in {RUNS_MAX} runs")
