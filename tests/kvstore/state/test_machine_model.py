"""Check the state machine against the reference model. Limits are lowered to make rare events frequent."""

from __future__ import annotations

import shutil
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from kvstore.protocol import codec, model
from kvstore.protocol.model import (
    INT64_MAX,
    INT64_MIN,
    Add,
    Append,
    CloseSession,
    Compact,
    Compare,
    Delete,
    DescribeLease,
    ExpireLeases,
    ExpireSessions,
    GrantLease,
    KeepLease,
    KeepSession,
    ListLeases,
    OpenSession,
    Put,
    Range,
    Relation,
    RevokeLease,
    SessionResult,
    SortBy,
    Target,
    Txn,
)
from kvstore.server.assembly import open_machine
from kvstore.state import mvcc, sessions
from kvstore.state.machine import DATA, MEMBERS, NOOP
from kvstore.state.storage.layout import HEADER_BYTES
from kvstore.state.storage.storage import RocksStorage
from tests.kvstore.state.model import Call, Model, decode_results, encode_entry, normalise
from tests.support.fakes.storage import MemoryDisk

pytestmark = pytest.mark.integration

KEYS = [b"a", b"a\x00", b"a\x00\xff", b"ab", b"b", b"n/1", b"n/2", b"\xff", b"\xff\xff"]
keys = st.sampled_from(KEYS)
values = st.sampled_from([b"", b"0", b"-1", b"7", b"007", b"-0", b"x", b"9223372036854775807", b"\x00\xff"])
numbers = st.sampled_from([-1, 1, -3, 5, 0, INT64_MAX, INT64_MIN])
bounds = st.none() | st.sampled_from([-2, 0, 3, 100])
ends = st.none() | st.just(b"") | keys

LEASES = [1, 2, 3]
TTLS = [-1_000, -30_000]  # a negative `lease` is a TTL in milliseconds
leases = st.sampled_from(LEASES)
puts = st.builds(Put, keys, values, st.sampled_from([0, 0, 0, *LEASES, *TTLS]), st.booleans())
adds = st.builds(Add, keys, numbers, bounds, bounds)
appends = st.builds(Append, keys, values, st.sampled_from([0, 0, *LEASES, *TTLS]))
deletes = st.builds(Delete, keys, end=ends, prev=st.booleans())
ranges = st.builds(
    Range,
    keys | st.just(b""),
    st.just(b"") | keys,
    st.sampled_from([0, 0, 1, 2]),
    st.integers(0, 40),
    st.booleans(),
    st.booleans(),
    st.booleans(),
    st.sampled_from(SortBy),
)
point_reads = st.builds(Range, keys, st.none(), st.just(0), st.integers(0, 40))
compares = st.builds(
    Compare, keys, st.just(Target.VALUE), st.sampled_from(Relation), st.sampled_from([b"", b"7", b"x"]), ends
) | st.builds(
    Compare,
    keys,
    st.sampled_from([target for target in Target if target is not Target.VALUE]),
    st.sampled_from(Relation),
    st.integers(-1, 5),
    ends,
)


def transactions(operations: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    branch = st.lists(operations, max_size=4).map(tuple)
    return st.builds(Txn, st.lists(compares, max_size=2).map(tuple), branch, branch)


simple_operations = puts | adds | appends | deletes | ranges | point_reads
operations = simple_operations | transactions(simple_operations | transactions(simple_operations))
lease_requests = (
    st.builds(GrantLease, st.sampled_from([1_000, 30_000, 100_000]), st.sampled_from([0, *LEASES]))
    | st.builds(KeepLease, leases)
    | st.builds(RevokeLease, leases)
    | st.just(ExpireLeases())
)
lease_transactions = transactions(st.builds(Put, keys, values, leases | st.sampled_from(TTLS)) | deletes)
steps_ms = st.sampled_from([-1000, 0, 1, 20_000, 61_000])

RETENTION = mvcc.Retention(batches=64)  # four batches per history epoch


class Replica(RuleBasedStateMachine):
    """A state machine paired with the model. Entries are kept so that they can be replayed after a crash."""

    def __init__(self) -> None:
        super().__init__()
        self.cleanup = ExitStack()
        for module, name, limit in (
            (model, "LEASE_KEYS_MAX", 3),
            (mvcc, "_STEPS_BEFORE_SEEK", 2),
            (mvcc, "CACHE_GENERATION_BYTES", 500),
            (mvcc, "_EVICTION_BATCH_SIZE", 1),
            (mvcc, "_PREFETCH_BATCH_SIZE", 2),
            (mvcc, "_PREFETCHED_BYTES_MAX", 300),
            (sessions, "_DIRTY_ENTRIES_MAX", 3),
            (sessions, "_SNAPSHOTS_PER_ENTRY_MAX", 2),
            (sessions, "_TRIM_INTERVAL_ENTRIES", 4),
        ):
            self.cleanup.enter_context(patch.object(module, name, limit))
        self.model = Model()
        self.entries: list[tuple[int, bytes, list[bytes], str]] = []  # (kind, payload, results, digest afterwards)
        self.flushed_index = 0
        self.path_count = 0
        self.path = self.new_path()
        self.machine = open_machine(self.open_storage, self.path, RETENTION)
        self.session_ids: list[int] = []

    def open_storage(self, path: str, read_only: bool = False, /) -> Any:
        raise NotImplementedError

    def new_path(self) -> str:
        self.path_count += 1
        return f"state-{self.path_count}"

    @initialize(count=st.integers(1, 3))
    def open_sessions(self, count: int) -> None:
        self.apply_entry(0, [OpenSession()] * count)

    def apply_entry(self, step_ms: int, calls: list[Any]) -> list[Any]:
        log_time_ms = max(0, self.model.log_time_ms + step_ms)
        payload = encode_entry(log_time_ms, calls)
        results = self.machine.apply(self.machine.applied_index + 1, 3, DATA, payload)
        responses = decode_results(results)
        expected = self.model.apply(log_time_ms, calls)
        assert [normalise(response) for response in responses] == [normalise(response) for response in expected]
        self.entries.append((DATA, payload, results, self.machine.digest()))
        for call, response in zip(calls, responses, strict=True):
            request = call.request if isinstance(call, Call) else call
            if isinstance(request, OpenSession) and isinstance(response, SessionResult):
                self.session_ids.append(response.session)
        return responses

    @rule(
        step_ms=steps_ms,
        requests=st.lists(operations, min_size=1, max_size=6),
        data=st.data(),
    )
    def apply(self, step_ms: int, requests: list[Any], data: st.DataObject) -> None:
        calls: list[Any] = []
        for request in requests:
            session = data.draw(st.sampled_from([0, *self.session_ids[-3:], 12345]))
            seq = data.draw(st.integers(0, 8))
            calls.append(Call(request, session, seq, data.draw(st.integers(0, max(seq, 1)))))
        self.apply_entry(step_ms, calls)

    @rule(
        step_ms=steps_ms,
        requests=st.lists(
            st.sampled_from([OpenSession(), CloseSession(), KeepSession(), ExpireSessions()]), min_size=1, max_size=3
        ),
        data=st.data(),
    )
    def manage_sessions(self, step_ms: int, requests: list[Any], data: st.DataObject) -> None:
        calls: list[Any] = []
        for request in requests:
            session = data.draw(st.sampled_from([0, *self.session_ids[-3:]]))
            calls.append(Call(request, session, data.draw(st.integers(1, 8)), data.draw(st.integers(0, 4))))
        self.apply_entry(step_ms, calls)

    @rule(
        step_ms=steps_ms,
        requests=st.lists(
            lease_requests | puts | deletes | adds | appends | lease_transactions, min_size=1, max_size=8
        ),
    )
    def change_leases(self, step_ms: int, requests: list[Any]) -> None:
        self.apply_entry(step_ms, requests)

    @rule(lease=leases, with_keys=st.booleans(), step_ms=steps_ms)
    def describe_lease(self, lease: int, with_keys: bool, step_ms: int) -> None:
        request = DescribeLease(lease, with_keys)
        log_time_ms = max(0, self.model.log_time_ms + step_ms)
        response = codec.decode_result(self.machine.reader.read(request, log_time_ms))
        assert normalise(response) == normalise(self.model.lease_status(request, log_time_ms))

    @rule(revisions_back=st.integers(-1, 12), put=st.booleans())
    def compact(self, revisions_back: int, put: bool) -> None:
        writes = [Put(b"a", b"x"), Put(b"a", b"y")] if put else []
        self.apply_entry(1, [*writes, Compact(max(1, self.model.revision - revisions_back)), *writes])

    @rule()
    def auto_compact(self) -> None:
        revision = self.machine.compaction_due(0)
        if revision is not None:
            [response] = self.apply_entry(1, [Compact(revision)])
            assert response.revision == revision

    @rule(members=st.none() | st.binary(min_size=1, max_size=4))
    def apply_non_data_entry(self, members: bytes | None) -> None:
        kind = NOOP if members is None else MEMBERS
        self.machine.apply(self.machine.applied_index + 1, 4, kind, members or b"")
        self.model.apply_members(self.model.members if members is None else members)
        self.entries.append((kind, members or b"", [], self.machine.digest()))

    @rule(requests=st.lists(point_reads | transactions(point_reads) | st.builds(Range, keys), max_size=6))
    def prefetch(self, requests: list[Any]) -> None:
        """Prefetch keys that later requests may or may not use."""
        self.machine.reader.prefetch(requests)

    @rule(request=ranges | point_reads | transactions(ranges | point_reads))
    def read(self, request: Any) -> None:
        response = codec.decode_result(self.machine.reader.read(request))
        assert normalise(response) == normalise(self.model.run_operation(request, write=False))

    @rule(start=keys | st.just(b""), end=st.just(b"") | keys, reverse=st.booleans())
    def read_history(self, start: bytes, end: bytes, reverse: bool) -> None:
        for revision in range(max(1, self.model.compacted), self.model.revision + 1):
            for request in (Range(start or b"a", revision=revision), Range(start, end, 0, revision, reverse=reverse)):
                response = codec.decode_result(self.machine.reader.read(request))
                assert response == self.model.run_operation(request, write=False)

    @rule()
    def flush(self) -> None:
        self.flushed_index = self.machine.flush()
        assert self.flushed_index == self.machine.applied_index

    @rule()
    def restart(self) -> None:
        self.machine.close()
        self.machine = open_machine(self.open_storage, self.path, RETENTION)
        assert self.machine.applied_index == len(self.entries)
        self.flushed_index = len(self.entries)

    @rule()
    def switch_to_checkpoint(self) -> None:
        path = self.new_path()
        checkpoint = self.machine.checkpoint(path)
        assert checkpoint == (len(self.entries), self.machine.applied_term, self.model.members)
        self.machine.restore(path)
        self.path = path
        self.flushed_index = len(self.entries)

    def replay(self) -> None:
        """Replay the entries that the machine is missing, and assert that the results are unchanged."""
        index = self.machine.applied_index
        if index:
            assert self.machine.digest() == self.entries[index - 1][3]
        for kind, payload, results, digest in self.entries[index:]:
            index += 1
            assert self.machine.apply(index, 3, kind, payload) == results
            assert self.machine.digest() == digest

    @invariant()
    def position_matches_model(self) -> None:
        machine = self.machine
        model = self.model
        assert machine.applied_index == model.index == len(self.entries)
        assert machine.revision == model.revision
        assert machine.compacted_revision == model.compacted
        assert machine.log_time_ms == model.log_time_ms
        assert machine.members == model.members
        assert machine.describe(False)["sessions"] == len(model.sessions)
        assert self.entries == [] or machine.digest() == self.entries[-1][3]

    @invariant()
    def records_match_model(self) -> None:
        for key in KEYS:
            response = codec.decode_result(self.machine.reader.read(Range(key)))
            assert response == self.model.run_operation(Range(key), write=False)

    @invariant()
    def size_matches_records(self) -> None:
        records = codec.decode_result(self.machine.reader.read(Range(b"", b""))).records
        expected = sum(len(record.key) + HEADER_BYTES + len(record.value) for record in records)
        assert self.machine.describe(False)["records_bytes"] == expected

    @invariant()
    def session_expiry_matches_model(self) -> None:
        for now_ms in (self.model.log_time_ms, self.model.log_time_ms + 60_000):
            overdue = any(session.last_ms + 60_000 <= now_ms for session in self.model.sessions.values())
            assert self.machine.expiry_due(now_ms) is overdue

    @invariant()
    def leases_match_model(self) -> None:
        response = codec.decode_result(self.machine.reader.read(ListLeases()))
        assert response.leases == tuple(sorted(self.model.leases))
        for now_ms in (self.model.log_time_ms, self.model.log_time_ms + 30_000):
            overdue = any(lease.deadline_ms <= now_ms for lease in self.model.leases.values())
            assert self.machine.lease_expiry_due(now_ms) is overdue

    def teardown(self) -> None:
        self.machine.close()
        self.cleanup.close()


class MemoryReplica(Replica):
    def __init__(self) -> None:
        self.disk = MemoryDisk()
        super().__init__()

    def open_storage(self, path: str, read_only: bool = False, /) -> Any:
        return self.disk.open(path, read_only)

    @rule()
    def crash(self) -> None:
        self.disk.crash()
        self.machine = open_machine(self.open_storage, self.path, RETENTION)
        assert self.machine.applied_index == self.flushed_index
        self.replay()

    @precondition(lambda self: self.entries)
    @rule()
    def rebuild_from_log(self) -> None:
        """Check that a new replica reaches the same state by replaying the whole log."""
        self.machine.close()
        self.path = self.new_path()
        self.machine = open_machine(self.open_storage, self.path, RETENTION)
        self.flushed_index = 0
        self.replay()


class RocksReplica(Replica):
    def __init__(self) -> None:
        self.directory = tempfile.mkdtemp(prefix="kvstore-state-")
        super().__init__()

    def open_storage(self, path: str, read_only: bool = False, /) -> Any:
        return RocksStorage(path, read_only)

    def new_path(self) -> str:
        return str(Path(self.directory) / super().new_path())

    def teardown(self) -> None:
        super().teardown()
        shutil.rmtree(self.directory)


def run(replica: type[Replica], examples: int) -> None:
    run_state_machine_as_test(
        replica,
        settings=settings(
            max_examples=examples,
            stateful_step_count=30,
            deadline=None,
            suppress_health_check=list(HealthCheck),
        ),
    )


def test_machine_matches_model_in_memory() -> None:
    run(MemoryReplica, 60)


def test_machine_matches_model_on_rocksdb() -> None:
    run(RocksReplica, 12)
