"""Model-based test of the write-ahead log under random operations, power losses, kills, failed syncs and full disks.

The model records the log's state after each change since the last completed sync. After a crash, the log must match one
of these states exactly, and that state must survive the next power loss.

Entries dropped from the head may reappear on opening, because only whole segments are removed. They must be unchanged.
"""

from __future__ import annotations

import random
from typing import NamedTuple

import hypothesis.strategies as st
import pytest
from hypothesis import HealthCheck, settings
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from kvstore.raft.log.wal import ENTRY_OVERHEAD_BYTES, Wal
from tests.support.fakes.files import (
    FaultyFiles,
    Keep,
    Stopped,
    keep_everything,
    keep_nothing,
    keep_prefix,
    keep_random,
)
from tests.support.length import length

pytestmark = pytest.mark.integration

DIRECTORY = "data/wal"


Entry = tuple[bytes, int, int]


class State(NamedTuple):
    entries: tuple[Entry, ...]  # includes those dropped from the head
    dropped: int  # number of dropped entries
    term: int
    voted_for: str | None

    @property
    def last_index(self) -> int:
        return self.entries[-1][1] if self.entries else 0

    def matches(self, wal: Wal, allow_dropped: bool = False) -> bool:
        actual = tuple(wal.entries)
        missing = len(self.entries) - len(actual)
        return (
            (wal.term, wal.voted_for) == (self.term, self.voted_for)
            and (0 <= missing <= self.dropped if allow_dropped else missing == self.dropped)
            and actual == self.entries[missing:]
        )


class WalMachine(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.wal: Wal
        # The last durable state, followed by the state after each later change.
        self.states: list[State] = [State((), 0, 0, None)]
        self.syncing_count = 0  # number of states that the running sync covers, or 0 if none is running
        self.append_count = 0  # counter for generating distinct payloads

    @initialize(seed=st.integers(0, 2**32), segment_bytes=st.sampled_from([300, 700, 1 << 14]))
    def create(self, seed: int, segment_bytes: int) -> None:
        self.files = FaultyFiles(random.Random(seed))
        self.files.make_dirs("data")
        self.segment_bytes = segment_bytes
        self.open()

    def open(self) -> None:
        self.wal = Wal.open(self.files, DIRECTORY, node_id="node-a", segment_bytes=self.segment_bytes)
        self.syncing_count = 0

    # --- changes ------------------------------------------------------------------------------------------------------

    @rule(count=st.integers(1, 5), size_bytes=st.sampled_from([0, 1, 30, 200, 1500]), term_step=st.integers(0, 1))
    def append(self, count: int, size_bytes: int, term_step: int) -> None:
        term = self.wal.last_term + term_step
        for _ in range(count):
            state = self.states[-1]
            self.append_count += 1
            payload = (str(self.append_count).encode() * size_bytes)[:size_bytes]
            entry = (payload, state.last_index + 1, term)
            self.wal.append(*entry)
            self.states.append(state._replace(entries=(*state.entries, entry)))

    @rule(back=st.integers(0, 6))
    def truncate(self, back: int) -> None:
        state = self.states[-1]
        index = state.last_index - back
        self.wal.truncate_from(index)
        remaining = tuple(entry for entry in state.entries if entry[1] < index)
        if len(remaining) <= state.dropped:
            state = state._replace(dropped=0)  # no entries remain in memory, so the log starts over
            remaining = ()
        self.states.append(state._replace(entries=remaining))

    @rule(step=st.integers(0, 2), voted_for=st.sampled_from([None, "n1", "n2"]))
    def set_term(self, step: int, voted_for: str | None) -> None:
        term = self.wal.term + step
        self.wal.set_term(term, voted_for)
        self.states.append(self.states[-1]._replace(term=term, voted_for=voted_for))

    @rule(ahead=st.integers(1, 50), term=st.integers(1, 9))
    def reset(self, ahead: int, term: int) -> None:
        index = self.wal.last_index + ahead
        if term > self.states[-1].term:  # the term is written first, as a separate record
            self.states.append(self.states[-1]._replace(term=term, voted_for=None))
        self.wal.reset(index, term)
        self.states.append(self.states[-1]._replace(entries=((b"\x01", index, term),), dropped=0))

    @rule(fraction=st.floats(0, 1.2), keep_bytes=st.sampled_from([0, 0, 100, 2000]))
    def drop(self, fraction: float, keep_bytes: int) -> None:
        state = self.states[-1]
        in_memory = state.entries[state.dropped :]
        index = self.wal.first_index + int(fraction * len(in_memory))
        self.wal.drop_before(index, keep_bytes)
        count = 0
        while (
            count + 1 < len(in_memory)
            and in_memory[count][1] < index
            and sum(len(entry[0]) + ENTRY_OVERHEAD_BYTES for entry in in_memory[count + 1 :]) >= keep_bytes
        ):
            count += 1
        # This adds no new state, because dropped entries may or may not reappear after any crash.
        self.states[-1] = state._replace(dropped=state.dropped + count)

    # --- syncs --------------------------------------------------------------------------------------------------------

    @precondition(lambda self: not self.syncing_count)
    @rule()
    def sync(self) -> None:
        syncs = self.files.sync_count
        self.wal.sync()
        assert self.files.sync_count <= syncs + 1
        assert self.wal.synced_position == self.wal.position
        assert self.wal.durable_index == self.wal.last_index
        del self.states[:-1]

    @precondition(lambda self: not self.syncing_count)
    @rule()
    def start_sync(self) -> None:
        work = self.wal.start_sync()
        if work is not None:
            work()
            self.syncing_count = len(self.states)

    @precondition(lambda self: self.syncing_count)
    @rule()
    def finish_sync(self) -> None:
        self.wal.finish_sync()
        del self.states[: self.syncing_count - 1]
        self.syncing_count = 0

    # --- crashes ------------------------------------------------------------------------------------------------------

    def crash(self, keep: Keep) -> None:
        self.files.crash(keep)
        self.recover()

    def recover(self) -> None:
        """Reopen the log, and check that it is in one of the possible states and that this state is durable."""
        self.open()
        recovered = State(tuple(self.wal.entries), 0, self.wal.term, self.wal.voted_for)
        assert any(state.matches(self.wal, allow_dropped=True) for state in self.states), (recovered, self.states)
        assert self.wal.durable_index == self.wal.last_index
        assert self.wal.position == self.wal.synced_position
        self.states = [recovered]
        self.files.crash(keep_nothing)
        self.open()
        assert recovered.matches(self.wal)

    @rule(mode=st.sampled_from(["nothing", "everything", "random", "prefix"]), prefix_bytes=st.integers(0, 4000))
    def lose_power(self, mode: str, prefix_bytes: int) -> None:
        policies = {
            "nothing": keep_nothing,
            "everything": keep_everything,
            "random": keep_random(self.files.rng),
            "prefix": keep_prefix(prefix_bytes),
        }
        self.crash(policies[mode])

    @precondition(lambda self: not self.syncing_count)
    @rule(operations=st.integers(0, 7), process_only=st.booleans())
    def crash_during_sync(self, operations: int, process_only: bool) -> None:
        self.files.stop_after = self.files.operation_count + operations
        try:
            self.wal.sync()
            del self.states[:-1]
        except Stopped:
            pass
        if process_only:
            self.kill()
        else:
            self.crash(keep_random(self.files.rng))

    @rule(operations=st.integers(0, 9))
    def lose_power_while_opening(self, operations: int) -> None:
        self.files.crash(keep_random(self.files.rng))
        self.files.stop_after = self.files.operation_count + operations
        try:
            self.open()
        except Stopped:
            self.files.crash(keep_random(self.files.rng))
        else:
            self.files.kill()
        self.recover()

    @rule()
    def kill(self) -> None:
        self.files.kill()
        self.recover()

    @precondition(lambda self: not self.syncing_count)
    @rule(process_only=st.booleans())
    def inject_sync_failure(self, process_only: bool) -> None:
        self.files.fail_sync()
        try:
            self.wal.sync()
        except OSError:
            assert self.wal.failed is not None
        self.files.fail_sync(0)
        if process_only:
            self.kill()
        else:
            self.crash(keep_random(self.files.rng))

    @precondition(lambda self: not self.syncing_count)
    @rule(free_bytes=st.integers(0, 900))
    def fill_disk(self, free_bytes: int) -> None:
        used_bytes = sum(len(data) for data in self.files.image().values())
        self.files.capacity_bytes = used_bytes + free_bytes
        try:
            self.wal.sync()
            del self.states[:-1]
        except OSError:
            assert self.wal.failed is not None
        self.files.capacity_bytes = None
        self.crash(keep_random(self.files.rng))

    @precondition(lambda self: not self.syncing_count)
    @rule()
    def close(self) -> None:
        self.wal.close()
        del self.states[:-1]
        self.crash(keep_nothing)

    # --- invariants ---------------------------------------------------------------------------------------------------

    @invariant()
    def check_consistency(self) -> None:
        if not hasattr(self, "wal"):
            return
        wal = self.wal
        assert self.states[-1].matches(wal)
        assert wal.size_bytes == sum(len(entry[0]) for entry in wal.entries)
        assert [entry[1] for entry in wal.entries] == list(range(wal.first_index, wal.first_index + len(wal.entries)))
        assert 0 <= wal.durable_index <= wal.last_index
        assert wal.synced_position <= wal.position


WalMachine.TestCase.settings = settings(
    max_examples=length(short=75, long=150),
    stateful_step_count=40,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
TestWalMachine = WalMachine.TestCase
