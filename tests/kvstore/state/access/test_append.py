"""Append-only access: the key's holder can neither modify log entries nor make them expire early."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from kvstore import Refused
from kvstore.backup.restore import StateBuilder
from kvstore.protocol import limits
from kvstore.protocol.model import (
    AccessKey,
    Add,
    Append,
    Block,
    Compact,
    Delete,
    ExpireLeases,
    GrantLease,
    KeepLease,
    Put,
    Range,
    RevokeLease,
    RunCommands,
    SetAccess,
    Txn,
    append_key,
)
from kvstore.state.access.keys import NODE, Access
from tests.kvstore.state.access.test_access import Setup
from tests.kvstore.state.model import Call, code_of
from tests.support.fakes.storage import MemoryDisk
from tests.support.stores import embedded_store

LOG, ENTRY, NEW = b"order/audit/", b"order/audit/1", b"order/audit/2"
RETENTION_MS = 60_000
LONG, SHORT = 1, 2


@pytest.fixture
def node() -> Setup:
    """Give `shop` full access except that `LOG` is append-only, and write one entry attached to `LONG_LEASE`."""
    node = Setup()
    node.sent(SetAccess("shop", False, (b"",), (b"",), append=(LOG,), retention_ms=RETENTION_MS), node.ops)
    for request in (GrantLease(RETENTION_MS + 5000, LONG), GrantLease(5000, SHORT), Put(ENTRY, b"1", LONG)):
        assert code_of(node.sent(request, node.shop)) == ""
    return node


def entries(node: Setup) -> Any:
    return node.read(Range(LOG, b"order/audit0")).records


def test_no_request_changes_an_entry(node: Setup) -> None:
    operations = [
        *[(Put(ENTRY, b"2", lease), "record_exists") for lease in (0, LONG, SHORT)],
        (Put(NEW, b"", SHORT), "access_denied"),
        (Append(LOG, b"", SHORT), "access_denied"),
        (Add(ENTRY, 1), "access_denied"),
        (Delete(ENTRY), "access_denied"),
        (Delete(b"order/", b"order0"), "access_denied"),
        (Delete(b"", b""), "access_denied"),
    ]
    nested = [(Txn((), (Put(b"order/1", b""), Txn((), (one,)))), code) for one, code in operations]
    others = [(request, "access_denied") for request in (RevokeLease(LONG), KeepLease(LONG), Compact(1))]
    before, revision = entries(node), node.machine.revision
    node.restart()
    for request, code in (*operations, *nested, *others, (GrantLease(1000, LONG), "lease_exists")):
        assert code_of(node.sent(request, node.shop)) == code, request
    as_redis = RunCommands(b"order/", (Block(0, 3, ((b"FLUSHALL",),)),))
    assert b"NOPERM" in node.sent(as_redis, node.shop).answers[0]
    assert (entries(node), node.machine.revision) == (before, revision)
    for beside in (Delete(b"", LOG), Delete(b"order/audit0", b""), Put(b"order/audit", b"", SHORT), Put(NEW, b"")):
        assert code_of(node.sent(beside, node.shop)) == ""


def test_an_append_is_judged_by_the_key_that_it_creates(node: Setup) -> None:
    assert code_of(node.sent(Append(LOG, b"", LONG), node.shop)) == ""
    node.sent(SetAccess("shop", False, append=(b"order/0",)), node.ops)
    assert code_of(node.sent(Append(b"order/", b"", SHORT), node.shop)) == "access_denied"


def test_no_put_blocks_a_later_append_or_forges_an_earlier_one(node: Setup) -> None:
    for revision in (node.machine.revision + 2, 1):
        put = Put(append_key(LOG, revision), b"")
        assert code_of(node.sent(put, node.shop)) == code_of(node.sent(Txn((), (put,)), node.shop)) == "access_denied"
    assert code_of(node.sent(Put(append_key(b"order/", 1), b""), node.shop)) == "", (
        "the restriction applies only inside the log"
    )
    assert code_of(node.sent(Append(LOG, b""), node.shop)) == ""


def test_a_new_entry_is_safe_within_its_own_log_entry(node: Setup) -> None:
    requests = (GrantLease(RETENTION_MS, 3), Put(NEW, b"", 3), Put(NEW, b"x"), RevokeLease(3))
    responses = node.apply(*[Call(request, actor=node.shop) for request in requests])
    assert [code_of(response) for response in responses] == ["", "", "record_exists", "access_denied"]


def test_an_entry_ends_with_its_lease_and_never_within_the_retention(node: Setup) -> None:
    began_ms = node.now_ms
    assert code_of(node.apply(Call(Put(NEW, b"", LONG), actor=node.shop), at_ms=began_ms + 5000)[0]) == ""
    late = node.apply(Call(Put(LOG + b"3", b"", LONG), actor=node.shop), at_ms=began_ms + 5001)[0]
    assert code_of(late) == "access_denied"
    for after_ms, left in ((RETENTION_MS + 4999, 2), (RETENTION_MS + 5000, 0)):
        node.apply(Call(ExpireLeases(), actor=NODE), at_ms=began_ms + after_ms)
        assert len(entries(node)) == left


def test_a_change_of_other_rights_keeps_the_limit(node: Setup) -> None:
    node.sent(SetAccess("shop", False, write=(LOG,)), node.ops)
    assert code_of(node.sent(Delete(ENTRY), node.shop)) == "access_denied"
    node.sent(SetAccess("shop", False, write=(), retention_ms=0), node.ops)
    assert code_of(node.sent(Put(NEW, b"", LONG), node.shop)) == "access_denied", "leases require a retention period"
    assert code_of(node.sent(Put(NEW, b""), node.shop)) == ""
    assert code_of(node.sent(Delete(ENTRY), node.ops)) == ""


def test_a_limit_that_could_not_be_kept_is_refused(node: Setup) -> None:
    in_redis = [SetAccess("mail", False, append=(prefix,)) for prefix in (b"", b"red", b"redis/0/log")]
    for request in (*in_redis, SetAccess("shop", False, admin=True), SetAccess("ops", False, append=(LOG,))):
        assert code_of(node.sent(request, node.ops)) == "invalid_request"
    for request in (SetAccess("a", False, retention_ms=-1), SetAccess("a", False, append=(bytes(999),))):
        with pytest.raises(Refused):
            limits.check_mutation(request, 1)


def test_a_restored_store_keeps_the_limit() -> None:
    key, disk = AccessKey("shop", 2, (), (b"",), False, (), (LOG,), RETENTION_MS), MemoryDisk()
    restoring = StateBuilder(storage := disk.open("state"))
    restoring.add_access_keys((key,))
    restoring.finish(1, 1, b"")
    assert Access.load(storage).by_name == {"shop": key}
    storage.close()


async def test_the_client_gives_and_takes_the_right(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as kv:
        await kv.access_add("anybody", admin=True)
        await kv.access_add("shop", append=[LOG], retention_s=60)
        for change, expected in (({"read": []}, ((LOG,), 60_000)), ({"append": [], "retention_s": 0}, ((), 0))):
            await kv.access_change("shop", **change)  # type: ignore[arg-type]
            _, key = await kv.access_list()
            assert (key.append, key.retention_ms) == expected
