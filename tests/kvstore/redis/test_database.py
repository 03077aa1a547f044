"""Tests for how keys, members and expiry times are stored as records."""

from __future__ import annotations

import pytest

from kvstore.redis.storage.counts import SplitBudget
from kvstore.redis.storage.database import KEY_NAME_BYTES_MAX, STRING_BYTES_MAX, Database, Kind, SharedState
from kvstore.redis.storage.table import NAME_BYTES_MAX, SMALL_MEMBERS_MAX
from kvstore.redis.storage.view import TimeNotCommitted
from tests.kvstore.redis.fakes import ROOT, FakeView, Store


def database(view: FakeView, now_ms: int = 1000, *, writes: bool = True, committed_ms: int = 0) -> Database:
    return SharedState(view, ROOT, now_ms, committed_ms or now_ms, 1, writes=writes).database(0)


def record_keys(view: FakeView) -> list[bytes]:
    return [name.removeprefix(ROOT) for name in sorted(view.records)]


def test_large_table_stores_each_member_in_its_own_record() -> None:
    view = FakeView()
    db = database(view)
    db.get_or_create(b"h", Kind.HASH).table.put(b"f", b"v")
    db.save()
    assert record_keys(view) == [b"0/h"]
    table = db.get_or_create(b"h", Kind.HASH).table
    for number in range(SMALL_MEMBERS_MAX):
        assert table.put(b"%03d" % number, b"")
    assert not table.put(b"f", b"w")
    db.save()
    assert len(view.records) == SMALL_MEMBERS_MAX + 2

    reloaded = database(view).get_or_create(b"h", Kind.HASH).table
    assert reloaded.count == SMALL_MEMBERS_MAX + 1
    assert reloaded.get(b"f") == b"w"
    assert [name for name, _ in reloaded.scan(b"001", b"003")] == [b"001", b"002"]
    assert [name for name, _ in reloaded.scan(b"126", reverse=True)] == [b"f", b"127", b"126"]


def test_changing_a_member_updates_the_revision_of_its_key() -> None:
    view = FakeView()
    for step in range(2):
        view.current_revision = step + 1
        db = database(view)
        for number in range(SMALL_MEMBERS_MAX + 1):
            db.get_or_create(b"h", Kind.HASH).table.put(b"%d" % number, b"%d" % step)
        db.save()
        assert view.revision(ROOT + b"0/h") == step + 1


def test_pop_first_returns_members_in_order_after_reinsertion() -> None:
    view = FakeView()
    table = database(view).get_or_create(b"h", Kind.HASH).table
    for number in range(200):
        table.put(b"%03d" % number, b"")
    table.to_stored(SplitBudget())
    assert [name for name, _ in table.pop_first(2)] == [b"000", b"001"]
    assert [name for name, _ in table.pop_first(5, end=b"004")] == [b"002", b"003"]
    table.put(b"001", b"new")
    assert table.pop_first(2) == [(b"001", b"new"), (b"004", b"")]


def test_emptied_key_is_deleted_with_its_expiry_record() -> None:
    view = FakeView()
    db = database(view)
    key = db.get_or_create(b"h", Kind.HASH)
    key.table.put(b"f", b"")
    key.expire_at(5000)
    db.finish_command()
    db.save()
    assert len(view.records) == 2
    db.get_or_create(b"h", Kind.HASH).table.delete(b"f")
    db.finish_command()
    assert db.find(b"h") is None
    db.save()
    assert not view.records


def test_deleted_large_key_leaves_its_members_to_be_swept() -> None:
    view = FakeView()
    db = database(view)
    for number in range(SMALL_MEMBERS_MAX + 1):
        db.get_or_create(b"h", Kind.HASH).table.put(b"%d" % number, b"")
    db.save()
    store = Store()
    store.view = view
    assert store.run([b"RENAME", b"h", b"g"], [b"DEL", b"g"]) == [b"+OK\r\n", b":1\r\n"]
    assert record_keys(view)[0].startswith(b"*garbage/")
    assert all(name.startswith(b"*members/") for name in record_keys(view)[1:])


def test_read_hides_a_key_only_if_its_expiry_time_is_committed() -> None:
    store = Store()
    store.run([b"SET", b"k", b"v", b"PX", b"10"])
    end_ms = store.now_ms + 10
    assert database(store.view, end_ms - 1, writes=False).find(b"k") is not None
    with pytest.raises(TimeNotCommitted):
        database(store.view, end_ms, writes=False, committed_ms=end_ms - 1).find(b"k")
    assert database(store.view, end_ms, writes=False).find(b"k") is None
    assert len(store.view.records) == 2  # a read changes nothing
    store.now_ms = end_ms
    assert store.run([b"GET", b"k"]) == [b"_\r\n"]
    assert not store.view.records


def test_extending_a_ttl_does_not_change_the_expiry_index() -> None:
    store = Store()
    store.run([b"SET", b"k", b"v", b"PX", b"1000"])
    before = record_keys(store.view)
    store.run([b"PEXPIRE", b"k", b"2000"])
    assert record_keys(store.view) == before
    store.run([b"PEXPIRE", b"k", b"500"])
    assert record_keys(store.view) != before
    store.run([b"PERSIST", b"k"])
    assert record_keys(store.view) == [b"0/k"]


def test_oversized_key_or_value_changes_nothing() -> None:
    store = Store()
    store.run([b"SET", b"k", b"v"])
    oversized = bytes(STRING_BYTES_MAX + 1)
    for args in (
        [b"SET", b"k", oversized],
        [b"APPEND", b"k", oversized],
        [b"SETRANGE", b"k", b"%d" % STRING_BYTES_MAX, b"v"],
    ):
        (reply,) = store.run(args)
        assert reply.startswith(b"-ERR string exceeds")
    (reply,) = store.run([b"SET", bytes(KEY_NAME_BYTES_MAX + 1), b"v"])
    assert reply.startswith(b"-ERR a key may have")
    (reply,) = store.run([b"MSET", b"k", b"w", b"l", oversized])
    assert reply.startswith(b"-ERR string exceeds")
    assert store.run([b"GET", b"k"]) == [b"$1\r\nv\r\n"]
    assert NAME_BYTES_MAX > 3_000


def test_subcommand_rejects_wrong_number_of_arguments() -> None:
    (reply,) = Store().run([b"OBJECT", b"encoding"])
    assert reply == b"-ERR wrong number of arguments for 'object|encoding' command\r\n"
