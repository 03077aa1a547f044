"""The state machine: applying entries, storage failures, checkpoints and compaction."""

from __future__ import annotations

import errno
import resource
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from kvstore.protocol import versions
from kvstore.protocol.errors import InternalError, KvError, StartupError
from kvstore.protocol.model import (
    Add,
    Block,
    Compact,
    CompactResult,
    Delete,
    OpenSession,
    Put,
    PutResult,
    Range,
    ReadChanges,
    RunCommands,
    Txn,
)
from kvstore.raft.model.fsm import Checkpoint, EntryKind, StateMachine
from kvstore.server.assembly import open_machine
from kvstore.state import applier, mvcc, replay_cost
from kvstore.state.feed import make_cursor
from kvstore.state.machine import DATA, MEMBERS, NOOP
from kvstore.state.storage import layout
from kvstore.state.storage.storage import RocksStorage, StorageFailed
from tests.kvstore.state.model import Call, decode_results, encode_entry, error_code
from tests.kvstore.state.node import StateNode

ROOT = Path(__file__).parents[3]


class Node(StateNode):
    now_ms = 1000


@pytest.fixture
def node() -> Node:
    return Node()


def test_machine_implements_raft_state_machine_protocol(node: Node) -> None:
    state_machine: StateMachine = node.machine
    assert state_machine.applied_index == 0
    assert (NOOP, DATA, MEMBERS) == (EntryKind.NOOP, EntryKind.DATA, EntryKind.MEMBERS)


def test_entry_knows_the_stored_values_that_it_replaces(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """A staged batch is rolled back to these values after a crash."""
    checked: list[bytes] = []

    def check(storage: Any, batch: Any, get_stored: Any) -> None:
        keys = [step[0] for step in batch.steps if len(step) == 2]
        assert get_stored(keys) == storage.get_many(keys)
        checked.extend(keys)

    monkeypatch.setattr(type(node.machine.state.storage), "stage_large_batch", check)
    for _ in range(2):
        node.apply(Put(b"a", b"1"), Add(b"a", 1), Put(b"b", b""), Delete(b"b"), Put(b"c", b""))
        node.apply(Delete(b"", end=b""), Put(b"a", b"3"), Compact(node.machine.revision))
    assert {key[:1] for key in checked} == {layout.CURRENT, layout.REPLACED, layout.HISTORY}


def test_position_advances_with_every_entry(node: Node) -> None:
    assert (node.machine.applied_term, node.machine.previous_term, node.machine.revision) == (0, 0, 0)
    assert node.machine.apply(1, 4, NOOP, b"\x01") == []
    assert node.machine.apply(2, 4, MEMBERS, memoryview(b"three of us")) == []
    node.machine.apply(3, 6, DATA, memoryview(encode_entry(70, [Put(b"a", b"1"), Put(b"b", b"2")])))
    assert node.machine.applied_index == 3
    assert (node.machine.applied_term, node.machine.previous_term) == (6, 4)
    assert node.machine.members == b"three of us"
    assert node.machine.revision == 2
    assert node.machine.log_time_ms == 70


def test_position_survives_restart(node: Node) -> None:
    node.machine.apply(1, 4, MEMBERS, b"three of us")
    node.apply(Put(b"a", b"1"), OpenSession())
    digest = node.machine.digest()
    node.machine.close()
    reopened = open_machine(node.disk.open, "state")
    assert reopened.digest() == digest
    assert (reopened.applied_index, reopened.applied_term, reopened.previous_term) == (2, 1, 4)
    assert (reopened.members, reopened.describe(False)["sessions"], reopened.log_time_ms) == (b"three of us", 1, 1000)


def test_small_entries_are_flushed_before_the_request_limit(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replay_cost, "FLUSH_ENTRIES", 10)
    for _ in range(10):
        assert not node.machine.flush_due()
        node.apply(Put(b"key", b""))
    assert node.machine.flush_due()


def test_log_time_is_monotonic(node: Node) -> None:
    node.apply(at_ms=500)
    node.apply(at_ms=400)
    assert node.machine.log_time_ms == 500
    node.apply(at_ms=-1)
    assert node.machine.log_time_ms == 500


def test_empty_entry_is_applied(node: Node) -> None:
    assert node.apply() == []
    assert node.machine.applied_index == 1


def test_results_keep_the_order_of_requests(node: Node) -> None:
    responses = node.apply(Put(b"a", b"1"), Add(b"a", 5), Add(b"a", 1, max=3), Range(b"a"), Put(b"b", b""))
    assert [type(response).__name__ for response in responses] == [
        "PutResult",
        "AddResult",
        "DetailedError",
        "RangeResult",
        "PutResult",
    ]
    assert responses[1].value == 6
    assert responses[3].records[0].value == b"6"
    assert node.machine.revision == 3


def test_response_bytes_per_entry_are_limited(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(applier, "RESPONSES_BYTES_PER_ENTRY_MAX", 3000)
    [session] = [response.session for response in node.apply(OpenSession())]
    node.apply(Put(b"big", bytes(1000)))
    large_requests = [Put(b"big", bytes(1000), prev=True)] * 3
    *_, error = node.apply(*large_requests, Call(Add(b"n", 1), session, 1, 1))
    assert error.code == "overloaded"
    assert node.read(Range(b"n")).count == 0
    assert node.apply(Call(Add(b"n", 1), session, 1, 1))[0].value == 1  # a retry succeeds


# --- entries that cannot be applied ---------------------------------------------------------------------------------


@pytest.mark.parametrize("index", [0, 1, 3])
def test_out_of_order_entry_raises(node: Node, index: int) -> None:
    node.apply(Put(b"a", b"1"))
    with pytest.raises(InternalError, match="cannot be applied after entry 1"):
        node.machine.apply(index, 1, NOOP, b"")


@pytest.mark.parametrize(
    "payload",
    [b"", b"\xc1", b"\x93", encode_entry(1, [Put(b"a", b"1")])[:-1], bytes([0x93, versions.VERSION, 2, 0x91, 5])],
)
def test_undecodable_entry_stops_machine(node: Node, payload: bytes) -> None:
    with pytest.raises(InternalError, match="entry 1 is damaged"):
        node.machine.apply(1, 1, DATA, payload)
    with pytest.raises(InternalError, match="this node has stopped applying entries: entry 1 failed"):
        node.machine.apply(1, 1, NOOP, b"")
    assert node.machine.applied_index == 0


def test_unknown_entry_kind_raises(node: Node) -> None:
    with pytest.raises(InternalError, match="unknown kind 3"):
        node.machine.apply(1, 1, 3, b"")


@pytest.mark.parametrize("items", [[], ["of another form"]])
def test_entry_in_newer_format_raises(node: Node, items: list[Any]) -> None:
    with pytest.raises(StartupError) as caught:
        node.machine.apply(1, 1, DATA, msgspec.msgpack.encode((versions.VERSION + 1, 5, items)))
    assert caught.value.code == "data_format_newer"


# --- disks ----------------------------------------------------------------------------------------------------------


def test_full_disk_stops_writes_but_not_reads(node: Node) -> None:
    node.apply(Put(b"a", b"1"))
    node.disk.fail("no space left")
    with pytest.raises(StorageFailed) as caught:
        node.apply(Put(b"a", b"2"), Put(b"b", b""))
    assert caught.value.errno == errno.ENOSPC
    assert isinstance(caught.value, OSError)
    assert node.machine.applied_index == node.machine.revision == 1
    assert node.read(Range(b"a")).records[0].value == b"1"
    assert node.read(Range(b"a", b"")).count == 1
    node.disk.fail(None)
    with pytest.raises(InternalError, match="no space left"):
        node.apply(Put(b"a", b"2"))
    node.machine.close()
    node.machine = open_machine(node.disk.open, "state")
    assert [result.revision for result in node.apply(Put(b"a", b"2"))] == [2]


def test_failed_flush_raises(node: Node) -> None:
    node.apply(Put(b"a", b"1"))
    node.disk.fail("no space left")
    with pytest.raises(StorageFailed):
        node.machine.flush()
    with pytest.raises(StorageFailed):
        node.machine.checkpoint("copy")
    node.machine.close()  # unflushed entries can be replayed from the log
    node.disk.fail(None)
    assert open_machine(node.disk.open, "state").applied_index == 0


def test_crash_reverts_to_last_flush(node: Node) -> None:
    node.apply(Put(b"a", b"1"))
    assert node.machine.flush() == 1
    node.apply(Put(b"a", b"2"))
    node.disk.crash()
    node.machine = open_machine(node.disk.open, "state")
    assert node.machine.applied_index == 1
    assert node.read(Range(b"a")).records[0].value == b"1"


def test_rocksdb_recovers_from_full_disk(tmp_path: Path) -> None:
    node = open_machine(RocksStorage, str(tmp_path / "state"))
    node.apply(1, 1, DATA, encode_entry(1, [Put(b"a", b"1")]))
    node.flush()
    large = encode_entry(1, [Put(b"b", Random(1).randbytes(1_000_000))])
    node.apply(2, 1, DATA, large)
    original_limit = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, original_limit[1]))  # no file can grow beyond this
    try:
        for attempt in (node.flush, lambda: node.checkpoint(str(tmp_path / "copy"))):
            with pytest.raises(StorageFailed):
                attempt()
        with pytest.raises(StorageFailed):
            node.apply(3, 1, DATA, encode_entry(1, [Put(b"c", b"1")]))
        assert decode_results([node.reader.read(Range(b"", b""))])[0].count == 2
        node.close()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, original_limit)
    node = open_machine(RocksStorage, str(tmp_path / "state"))
    assert node.applied_index == 1
    node.apply(2, 1, DATA, large)
    node.close()
    node.close()


def test_closed_machine_rejects_entries(node: Node) -> None:
    node.machine.close()
    with pytest.raises(InternalError, match="closed"):
        node.apply(Put(b"a", b"1"))


def test_flush_is_due_after_enough_requests_or_bytes(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replay_cost, "FLUSH_REQUESTS", 3)
    node.apply(Put(b"a", b"1"), Put(b"a", b"2"))
    assert not node.machine.flush_due()
    assert node.machine.flush_due(share=0.5)
    node.apply(Put(b"a", b"3"))
    assert node.machine.flush_due()
    node.machine.flush()
    assert not node.machine.flush_due()
    monkeypatch.setattr(replay_cost, "FLUSH_BYTES", 100)
    node.apply(Put(b"a", bytes(100)))
    assert node.machine.flush_due()


@pytest.mark.parametrize(
    "commands", [((b"INCR", b"n"),) * 2000, ((b"SADD", b"s", *[b"%d" % number for number in range(2000)]),)]
)
def test_flush_is_due_after_request_with_many_commands_or_records(
    node: Node, monkeypatch: pytest.MonkeyPatch, commands: tuple[tuple[bytes, ...], ...]
) -> None:
    monkeypatch.setattr(replay_cost, "FLUSH_REQUESTS", 1000)
    node.apply(RunCommands(b"redis/", (Block(0, 2, ((b"INCR", b"n"),)),)))
    assert not node.machine.flush_due()
    node.apply(RunCommands(b"redis/", (Block(0, 2, commands),)))
    assert node.machine.flush_due()


# --- checkpoints ----------------------------------------------------------------------------------------------------


def test_checkpoint_restores_complete_state(tmp_path: Path) -> None:
    source = open_machine(RocksStorage, str(tmp_path / "ours"))
    source.apply(1, 1, MEMBERS, b"three of us")
    results = source.apply(2, 3, DATA, encode_entry(50, [Put(b"a", b"1"), OpenSession(), Put(b"a", b"2")]))
    session = decode_results(results)[1].session
    original_response = source.apply(3, 3, DATA, encode_entry(60, [Call(Add(b"n", 1), session, 1, 1)]))
    path = str(tmp_path / "copy")
    assert source.checkpoint(path) == Checkpoint(3, 3, b"three of us")
    digest = source.digest()
    source.apply(4, 3, DATA, encode_entry(60, [Put(b"later", b"")]))

    target = open_machine(RocksStorage, str(tmp_path / "theirs"))
    target.apply(1, 1, DATA, encode_entry(1, [Put(b"stale", b"")]))
    assert target.inspect(path) == Checkpoint(3, 3, b"three of us")
    target.restore(path)
    assert target.digest() == digest
    assert (target.applied_index, target.previous_term, target.members) == (3, 3, b"three of us")
    assert decode_results([target.reader.read(Range(b"a", revision=1))])[0].records[0].value == b"1"
    assert decode_results([target.reader.read(Range(b"stale"))])[0].count == 0
    # A retry on the restored machine gets the cached response.
    assert target.apply(4, 3, DATA, encode_entry(60, [Call(Add(b"n", 1), session, 1, 1)])) == original_response
    source.close()
    target.close()


def test_damaged_checkpoint_is_detected(tmp_path: Path) -> None:
    node = open_machine(RocksStorage, str(tmp_path / "state"))
    node.apply(1, 1, NOOP, b"")
    path = tmp_path / "copy"
    node.checkpoint(str(path))
    (path / "CURRENT").write_bytes(b"junk")
    for attempt in (node.inspect, node.restore):
        with pytest.raises(StartupError) as caught:
            attempt(str(path))
        assert caught.value.code == "state_damaged"
    with pytest.raises(StartupError) as caught:
        node.inspect(str(tmp_path / "nowhere"))
    assert caught.value.code == "state_damaged"


def test_missing_files_are_reported_as_damage(tmp_path: Path) -> None:
    node = open_machine(RocksStorage, str(tmp_path / "state"))
    node.apply(1, 1, NOOP, b"")
    node.close()
    for pattern in ("*.sst", "MANIFEST-*"):
        for path in (tmp_path / "state").glob(pattern):
            path.unlink()
        with pytest.raises(StartupError) as caught:
            open_machine(RocksStorage, str(tmp_path / "state"))
        assert caught.value.code == "state_damaged"


def test_directory_in_use_by_another_process_is_rejected(tmp_path: Path) -> None:
    script = (
        "import sys; from kvstore.state.storage.storage import RocksStorage as R; s = R(sys.argv[1]); print(); input()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", script, str(tmp_path)], cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdin is not None
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"\n"
        with pytest.raises(StartupError) as caught:
            open_machine(RocksStorage, str(tmp_path))
        assert caught.value.code == "data_dir_in_use"
        holder.stdin.write(b"\n")


def test_directory_in_use_by_same_process_is_rejected(tmp_path: Path) -> None:
    first = open_machine(RocksStorage, str(tmp_path))
    with pytest.raises(StartupError) as caught:
        open_machine(RocksStorage, str(tmp_path))
    assert caught.value.code == "data_dir_in_use"
    assert "this process itself" in caught.value.message
    first.close()


# --- stored data ------------------------------------------------------------------------------------------------------


def overwrite_stored(node: Node, key: bytes, value: bytes | None) -> None:
    """Close the machine and overwrite a stored value, or delete it if `value` is `None`."""
    node.machine.close()
    storage = node.disk.open("state")
    batch = storage.batch()
    if value is None:
        batch.delete(key)
    else:
        batch.put(key, value)
    storage.write(batch)
    storage.flush()
    storage.close()


def reopen_with_value(node: Node, key: bytes, value: bytes | None) -> KvError:
    overwrite_stored(node, key, value)
    with pytest.raises(StartupError) as caught:
        open_machine(node.disk.open, "state")
    return caught.value


SESSION_KEY = layout.SESSION + layout.pack_u64(1 << 16)
OUTCOME_KEY = layout.OUTCOME + layout.pack_u64(1)
NEWER_POSITION = layout.Position(layout.FORMAT + 1, 1, 1, 0, 0, 0, 0, 1, layout.Epoch(0, 1, 0))


@pytest.mark.parametrize(
    ("key", "value"),
    [
        (layout.M_FORMAT, b"%d" % (versions.VERSION + 1)),
        (layout.M_POSITION, layout.encode(NEWER_POSITION)),
        (SESSION_KEY, layout.encode(layout.SessionRecord(layout.FORMAT + 1, 1, 0, 1, {}))),
        (OUTCOME_KEY, layout.encode((layout.FORMAT + 1, 0, [], [], []))),
    ],
)
def test_metadata_in_newer_format_is_rejected(node: Node, key: bytes, value: bytes) -> None:
    node.apply(OpenSession())
    assert reopen_with_value(node, key, value).code == "data_format_newer"


@pytest.mark.parametrize(
    ("key", "value"),
    [
        (layout.M_FORMAT, b"junk"),
        (layout.M_FORMAT, None),
        (layout.M_POSITION, b"\xc1"),
        (layout.M_POSITION, None),
        (layout.M_EPOCHS, b"\xc1"),
        (SESSION_KEY, b"\xc1"),
        (OUTCOME_KEY, b"\x91\x01"),
    ],
)
def test_damaged_metadata_is_rejected(node: Node, key: bytes, value: bytes | None) -> None:
    node.apply(OpenSession())
    assert reopen_with_value(node, key, value).code == "state_damaged"


def test_record_in_newer_format_is_rejected(node: Node) -> None:
    node.apply(Put(b"a", b"1"))
    overwrite_stored(node, b"ka", layout.pack_header(layout.FORMAT + 1, 1, 1, 1, 0) + b"?")
    node.machine = open_machine(node.disk.open, "state")
    with pytest.raises(StartupError) as caught:
        node.machine.reader.read(Range(b"a"))
    assert caught.value.code == "data_format_newer"


# --- compaction -----------------------------------------------------------------------------------------------------


def test_reads_below_compacted_revision_are_rejected(node: Node) -> None:
    node.apply(*[Put(b"a", b"%d" % number) for number in range(1, 6)])
    assert node.apply(Compact(3)) == [CompactResult(3)]
    assert node.machine.compacted_revision == 3
    assert node.machine.revision == 5
    assert [error_code(node.read(Range(b"a", revision=revision))) for revision in (1, 2, 3, 5, 6)] == [
        "revision_compacted",
        "revision_compacted",
        "",
        "",
        "revision_in_future",
    ]
    assert node.read(Range(b"a", revision=3)).records[0].value == b"3"
    assert [error_code(response) for response in node.apply(Compact(3), Compact(2), Compact(6), Compact(5))] == [
        "revision_compacted",
        "revision_compacted",
        "revision_in_future",
        "",
    ]


def test_compaction_takes_effect_within_its_batch(node: Node) -> None:
    responses = node.apply(
        Put(b"a", b"1"), Put(b"a", b"2"), Compact(2), Range(b"a", revision=1), Range(b"a", revision=2)
    )
    assert error_code(responses[3]) == "revision_compacted"
    assert responses[4].records[0].value == b"2"


def test_compaction_deletes_unreachable_history(node: Node) -> None:
    for number in range(50):
        node.apply(Put(b"a", b"%d" % number), Put(b"a", b"%d again" % number), Put(b"gone", b""))
        node.apply(Put(b"b", b"%d" % number))
    node.apply(Put(b"b", b"last"))
    node.apply(Compact(node.machine.revision))
    node.machine.flush()
    storage = node.disk.open("state", True)
    assert list(storage.scan(b"i", b"j")) == []
    assert len(list(storage.scan(b"h", b"i"))) == 1
    assert [key for key, _ in storage.scan(b"k", b"l")] == [b"ka", b"kb", b"kgone"]


def test_automatic_compaction_by_age(node: Node) -> None:
    hour_ms = mvcc.Retention().age_ms
    node.apply(Put(b"a", b"1"), at_ms=hour_ms)
    node.apply(Put(b"a", b"2"), at_ms=hour_ms + hour_ms // 10)
    assert node.machine.compaction_due(0) is None
    node.apply(Put(b"b", b"1"), at_ms=2 * hour_ms)
    assert node.machine.compaction_due(0) is None
    node.apply(at_ms=2 * hour_ms + hour_ms // 5)
    # Only history that is more than an hour old is compacted.
    due_revision = node.machine.compaction_due(0)
    assert due_revision == 1
    node.apply(Compact(due_revision))
    assert node.machine.compaction_due(0) is None
    assert node.read(Range(b"a", revision=1)).records[0].value == b"1"


def test_automatic_compaction_by_age_without_new_writes(node: Node) -> None:
    """Otherwise old history would keep the quota alarm raised on an idle store."""
    hour_ms = mvcc.Retention().age_ms
    node.apply(Put(b"a", b"1"), at_ms=hour_ms)
    node.apply(Put(b"a", b"2"), at_ms=hour_ms + 1)
    assert node.machine.compaction_due(2 * hour_ms + hour_ms // 16) is None
    due_revision = node.machine.compaction_due(2 * hour_ms + hour_ms // 16 + 1)
    assert due_revision == node.machine.revision
    node.apply(Compact(due_revision), at_ms=3 * hour_ms)
    assert node.machine.compaction_due(9 * hour_ms) is None
    # The next history epoch starts at its first batch, not at the compaction.
    node.apply(Put(b"a", b"3"), at_ms=9 * hour_ms)
    assert node.machine.compaction_due(9 * hour_ms + 1) is None
    assert node.read(Range(b"a")).records[0].value == b"3"


@pytest.mark.parametrize(
    ("retention", "max_retained"), [(mvcc.Retention(batches=320), 400), (mvcc.Retention(size_bytes=320), 10)]
)
def test_automatic_compaction_by_size(node: Node, retention: mvcc.Retention, max_retained: int) -> None:
    node.machine.close()
    node.machine = open_machine(node.disk.open, "state", retention)
    revision = compaction_count = 0
    for number in range(1000):
        node.apply(Put(b"a", b"%d" % number))
        due_revision = node.machine.compaction_due(0)
        if due_revision is not None:
            assert due_revision > revision
            revision = due_revision
            compaction_count += 1
            node.apply(Compact(due_revision))
    assert compaction_count > 1
    node.machine.flush()
    storage = node.disk.open("state", True)
    assert len(list(storage.scan(b"i", b"j"))) <= max_retained
    assert node.read(Range(b"a", revision=revision)).records[0].mod_revision == revision


# --- reads ----------------------------------------------------------------------------------------------------------


def test_state_size_is_tracked(node: Node) -> None:
    """The size must survive a restart, and be recomputed for data from versions that did not store it."""

    def measure_size() -> int:
        node.machine.flush()
        return sum(len(key) - 1 + len(packed) for key, packed in node.disk.open("state", True).scan(b"k", b"l"))

    node.apply(Put(b"a", b"1" * 100), Put(b"a", b"2"), Put(b"b", b"3" * 50), Add(b"n", 1))
    node.apply(Put(b"b", b"longer" * 20), Delete(b"a"), Put(b"a", b""), Delete(b"n"), Put(b"gone", b""))
    node.apply(Delete(b"gone"), Delete(b"never"))
    stats = node.machine.describe(False)
    assert stats["records_bytes"] == measure_size() == len(b"a") + len(b"b") + 2 * layout.HEADER_BYTES + 120
    assert node.machine.state.size_bytes == int(stats["records_bytes"]) + int(stats["history_bytes"])
    assert int(stats["history_bytes"]) > 200
    node.machine.close()
    node.machine = open_machine(node.disk.open, "state")
    assert node.machine.describe(False) == stats
    node.apply(Compact(node.machine.revision))
    assert node.machine.describe(False)["history_bytes"] == 0

    node.machine.close()
    storage = node.disk.open("state")
    stored = storage.get(layout.M_POSITION)
    assert stored is not None
    batch = storage.batch()
    batch.put(layout.M_POSITION, layout.encode(msgspec.to_builtins(layout.decode_position(stored))[:-1]))
    storage.write(batch)
    storage.flush()
    storage.close()
    node.machine = open_machine(node.disk.open, "state")
    assert node.machine.describe(False)["records_bytes"] == stats["records_bytes"]


def test_read_rejects_writes(node: Node) -> None:
    node.apply(Put(b"a", b"1"))
    digest = node.machine.digest()
    for request in (Txn(success=(Put(b"a", b"2"),)), Txn(failure=(Txn(success=(Add(b"a", 1),)),))):
        assert error_code(node.read(request)) == "invalid_request"
    assert node.read(Txn(success=(Range(b"a"),))).results[0].records[0].value == b"1"
    assert node.machine.digest() == digest


def test_different_states_have_different_digests() -> None:
    def digest_after(*calls: Any, at_ms: int = 1000) -> str:
        node = Node()
        node.apply(*calls, at_ms=at_ms)
        return node.machine.digest()

    digests = [
        digest_after(),
        digest_after(at_ms=1001),
        digest_after(Put(b"a", b"1")),
        digest_after(Put(b"a", b"2")),
        digest_after(Put(b"a1", b"")),
        digest_after(Put(b"a", b"1"), Put(b"a", b"1")),
        digest_after(Put(b"a", b"1"), Compact(1)),
        digest_after(OpenSession()),
        digest_after(OpenSession(), OpenSession()),
    ]
    assert len(set(digests)) == len(digests)
    assert digest_after(Put(b"a", b"1")) == digests[2]


def test_payload_may_be_bytes_or_memoryview(node: Node) -> None:
    payload = encode_entry(1, [Put(b"a", b"1")])
    assert decode_results(node.machine.apply(1, 1, EntryKind.DATA, payload)) == [PutResult(1)]
    assert decode_results(node.machine.apply(2, 1, EntryKind.DATA, memoryview(b"x" + payload)[1:])) == [PutResult(2)]


def test_entry_too_large_to_cache_leaves_no_stale_records(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mvcc, "_CACHED_CHANGES_MAX", 1)
    node.apply(Put(b"cold", b"old"), Put(b"hot", b"old"))
    assert node.value(b"cold") == b"old"
    node.machine.state.records._rotate_cache()
    assert node.value(b"hot") == b"old"
    node.apply(Delete(b"cold"), Put(b"hot", b"new"))
    assert (node.value(b"cold"), node.value(b"hot")) == (None, b"new")


def test_partial_cache_eviction_leaves_no_stale_records(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mvcc, "_EVICTION_BATCH_SIZE", 1)
    keys = (b"a", b"b", b"c")
    node.apply(*(Put(key, b"old") for key in keys))
    assert [node.value(key) for key in keys] == [b"old"] * 3
    node.machine.state.records._rotate_cache()
    node.apply(Put(b"a", b"new"))
    node.machine.state.records._rotate_cache()
    assert [node.value(key) for key in keys] == [b"new", b"old", b"old"]


def test_historical_scan_returns_record_once_if_it_is_replaced_during_a_pause(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.apply(Put(b"a", b"old"))
    node.apply(Put(b"later", b""))
    scan_epoch = mvcc.Records._scan_epoch

    def replace_then_scan(*arguments: Any) -> Iterator[tuple[bytes, bytes]]:
        node.apply(Put(b"a", b"new"))
        yield from scan_epoch(*arguments)

    monkeypatch.setattr(mvcc.Records, "_scan_epoch", replace_then_scan)
    records = node.machine.state.records.scan_at(b"", b"", 1)
    assert [(key, packed[layout.HEADER_BYTES :]) for key, packed in records] == [(b"a", b"old")]


def test_backup_cannot_continue_from_future_revision(node: Node) -> None:
    node.apply(Put(b"a", b"1"))
    pages = decode_results([node.machine.reader.changes_page(ReadChanges(revision=first), 0, 0) for first in (2, 3)])
    assert [error_code(page) for page in pages] == ["", "revision_in_future"]


def test_restore_ends_open_change_readers(node: Node) -> None:
    node.apply(Put(b"a", b"1"), Put(b"b", b"2"))
    node.machine.checkpoint("copy")
    changes = node.machine.reader.read_changes(make_cursor(1))
    next(changes)
    node.machine.restore("copy")
    assert list(changes) == []
