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
from kvstore.server.assembly import EXTENSION
from kvstore.state.access.keys import NODE, Access
from tests.kvstore.state.model import Call, error_code
from tests.kvstore.state.node import AccessNode
from tests.support.fakes.storage import MemoryDisk
from tests.support.stores import embedded_store

LOG = b"order/audit/"
ENTRY = b"order/audit/1"
NEW_ENTRY = b"order/audit/2"
RETENTION_MS = 60_000
LONG_LEASE = 1
SHORT_LEASE = 2


@pytest.fixture
def node() -> AccessNode:
    """Give `shop` full access except that `LOG` is append-only, and write one entry attached to `LONG_LEASE`."""
    node = AccessNode()
    node.send(SetAccess("shop", False, (b"",), (b"",), append=(LOG,), retention_ms=RETENTION_MS), node.ops)
    for request in (
        GrantLease(RETENTION_MS + 5000, LONG_LEASE),
        GrantLease(5000, SHORT_LEASE),
        Put(ENTRY, b"1", LONG_LEASE),
    ):
        assert error_code(node.send(request, node.shop)) == ""
    return node


def entries(node: AccessNode) -> Any:
    return node.read(Range(LOG, b"order/audit0")).records


def test_existing_entry_cannot_be_modified(node: AccessNode) -> None:
    operations = [
        *[(Put(ENTRY, b"2", lease), "record_exists") for lease in (0, LONG_LEASE, SHORT_LEASE)],
        (Put(NEW_ENTRY, b"", SHORT_LEASE), "access_denied"),
        (Append(LOG, b"", SHORT_LEASE), "access_denied"),
        (Add(ENTRY, 1), "access_denied"),
        (Delete(ENTRY), "access_denied"),
        (Delete(b"order/", end=b"order0"), "access_denied"),
        (Delete(b"", end=b""), "access_denied"),
    ]
    nested = [(Txn((), (Put(b"order/1", b""), Txn((), (operation,)))), code) for operation, code in operations]
    others = [(request, "access_denied") for request in (RevokeLease(LONG_LEASE), KeepLease(LONG_LEASE), Compact(1))]
    before = entries(node)
    revision = node.machine.revision
    node.restart()
    for request, code in (*operations, *nested, *others, (GrantLease(1000, LONG_LEASE), "lease_exists")):
        assert error_code(node.send(request, node.shop)) == code, request
    flush_all = RunCommands(b"order/", (Block(0, 3, ((b"FLUSHALL",),)),))
    assert b"NOPERM" in node.send(flush_all, node.shop).answers[0]
    assert (entries(node), node.machine.revision) == (before, revision)
    for allowed in (
        Delete(b"", end=LOG),
        Delete(b"order/audit0", end=b""),
        Put(b"order/audit", b"", SHORT_LEASE),
        Put(NEW_ENTRY, b""),
    ):
        assert error_code(node.send(allowed, node.shop)) == ""


def test_append_is_authorised_by_generated_key(node: AccessNode) -> None:
    assert error_code(node.send(Append(LOG, b"", LONG_LEASE), node.shop)) == ""
    node.send(SetAccess("shop", False, append=(b"order/0",)), node.ops)
    assert error_code(node.send(Append(b"order/", b"", SHORT_LEASE), node.shop)) == "access_denied"


def test_put_cannot_use_key_format_reserved_for_appends(node: AccessNode) -> None:
    for revision in (node.machine.revision + 2, 1):
        put = Put(append_key(LOG, revision), b"")
        assert (
            error_code(node.send(put, node.shop))
            == error_code(node.send(Txn((), (put,)), node.shop))
            == "access_denied"
        )
    assert error_code(node.send(Put(append_key(b"order/", 1), b""), node.shop)) == "", (
        "the key format should be allowed outside the append-only prefix"
    )
    assert error_code(node.send(Append(LOG, b""), node.shop)) == ""


def test_new_entry_is_protected_within_same_batch(node: AccessNode) -> None:
    requests = (GrantLease(RETENTION_MS, 3), Put(NEW_ENTRY, b"", 3), Put(NEW_ENTRY, b"x"), RevokeLease(3))
    responses = node.apply(*[Call(request, credential_id=node.shop) for request in requests])
    assert [error_code(response) for response in responses] == ["", "", "record_exists", "access_denied"]


def test_entry_lease_must_cover_retention_period(node: AccessNode) -> None:
    start_ms = node.now_ms
    assert (
        error_code(node.apply(Call(Put(NEW_ENTRY, b"", LONG_LEASE), credential_id=node.shop), at_ms=start_ms + 5000)[0])
        == ""
    )
    late = node.apply(Call(Put(LOG + b"3", b"", LONG_LEASE), credential_id=node.shop), at_ms=start_ms + 5001)[0]
    assert error_code(late) == "access_denied"
    for after_ms, remaining in ((RETENTION_MS + 4999, 2), (RETENTION_MS + 5000, 0)):
        node.apply(Call(ExpireLeases(), credential_id=NODE), at_ms=start_ms + after_ms)
        assert len(entries(node)) == remaining


def test_changing_other_permissions_keeps_prefix_append_only(node: AccessNode) -> None:
    node.send(SetAccess("shop", False, write=(LOG,)), node.ops)
    assert error_code(node.send(Delete(ENTRY), node.shop)) == "access_denied"
    node.send(SetAccess("shop", False, write=(), retention_ms=0), node.ops)
    assert error_code(node.send(Put(NEW_ENTRY, b"", LONG_LEASE), node.shop)) == "access_denied", (
        "a leased write should be denied if no retention period is set"
    )
    assert error_code(node.send(Put(NEW_ENTRY, b""), node.shop)) == ""
    assert error_code(node.send(Delete(ENTRY), node.ops)) == ""


def test_unenforceable_append_only_settings_are_rejected(node: AccessNode) -> None:
    redis_overlaps = [SetAccess("mail", False, append=(prefix,)) for prefix in (b"", b"red", b"redis/0/log")]
    for request in (*redis_overlaps, SetAccess("shop", False, admin=True), SetAccess("ops", False, append=(LOG,))):
        assert error_code(node.send(request, node.ops)) == "invalid_request"
    for request in (SetAccess("a", False, retention_ms=-1), SetAccess("a", False, append=(bytes(999),))):
        with pytest.raises(Refused):
            limits.check_mutation(request, 1)


def test_restore_preserves_append_only_settings() -> None:
    key = AccessKey("shop", 2, (), (b"",), False, (), (LOG,), RETENTION_MS)
    disk = MemoryDisk()
    builder = StateBuilder(storage := disk.open("state"), EXTENSION)
    builder.add_access_keys((key,))
    builder.finish(1, 1, b"")
    assert Access.load(storage).by_name == {"shop": key}
    storage.close()


async def test_client_grants_and_revokes_append_only_access(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as kv:
        await kv.access_add("anybody", admin=True)
        await kv.access_add("shop", append=[LOG], retention_s=60)
        for change, expected in (({"read": []}, ((LOG,), 60_000)), ({"append": [], "retention_s": 0}, ((), 0))):
            await kv.access_change("shop", **change)  # type: ignore[arg-type]
            _, key = await kv.access_list()
            assert (key.append, key.retention_ms) == expected
