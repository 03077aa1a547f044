"""Indexes together with leases, access keys, the cluster version and Redis commands."""

from __future__ import annotations

import pytest

from kvstore.protocol import codec, model, versions
from kvstore.protocol.indexes import StoredIndex
from kvstore.protocol.keys import key_bytes
from kvstore.protocol.model import (
    Block,
    Compare,
    ExpireLeases,
    FieldKind,
    GrantLease,
    IndexField,
    IndexSpec,
    IndexState,
    Put,
    RaiseVersion,
    ReadIndex,
    Relation,
    RevokeLease,
    RunCommands,
    SetAccess,
    SetIndex,
    Target,
    Txn,
    prefix_end,
    present,
)
from kvstore.state.indexes import steps
from tests.kvstore.state.model import error_code
from tests.kvstore.state.node import NEW_KEY_ARGS, AccessNode, StateNode

ROWS = key_bytes(("rows",))
SPEC = IndexSpec((IndexField("n", FieldKind.NUMBER),), True)
BUILD = SetIndex(ROWS, "n", SPEC)
ENTRIES = StoredIndex(ROWS, "n", SPEC).entries
READ = ReadIndex(ENTRIES, prefix_end(ENTRIES))
IS_READY = Txn((present(ENTRIES),))
IS_EMPTY = Txn((Compare(ENTRIES, Target.COUNT, Relation.EQUAL, 0, prefix_end(ENTRIES)),))


def row(number, lease=0):
    return Put(("rows", number), b'{"n":%d}' % number, lease)


@pytest.fixture
def node(monkeypatch):
    monkeypatch.setattr(model, "LEASE_KEYS_MAX", 8)
    node = StateNode()
    node.apply(RaiseVersion(versions.VERSION), GrantLease(1000, 7))
    return node


def test_entries_count_towards_the_limit_of_a_lease(node):
    node.execute(BUILD)
    assert error_code(node.execute(Txn(success=tuple(row(n, 7) for n in range(5))))) == "lease_full"
    results = node.apply(*[row(n, 7) for n in (0, 1, 2, 3, 4, 3)])
    assert list(map(error_code, results)) == ["", "", "", "", "lease_full", ""]
    assert node.execute(RevokeLease(7)).count == 4
    assert node.execute(IS_EMPTY).succeeded


def test_build_rejects_a_lease_that_would_be_too_large(node):
    node.apply(*[row(n, 7) for n in range(5)])
    assert error_code(node.execute(BUILD)) == "lease_full"


def test_full_shared_lease_expires_in_steps(node):
    node.execute(RevokeLease(7))
    node.execute(Txn(success=tuple(row(n, -1000) for n in range(8))))
    node.execute(BUILD)
    for remaining in (4, 0):
        assert node.execute(ExpireLeases(), at_ms=5000).count == 1
        assert node.read(READ).count == len(node.keys()) == remaining
        node.restart()
    assert not node.machine.state.leases.by_id


def test_reserved_key_from_an_older_version_expires():
    node = StateNode()
    node.apply(GrantLease(1000, 7), Put(ENTRIES, b"", 7), row(1, 7), RaiseVersion(versions.VERSION))
    assert node.execute(ExpireLeases(), at_ms=5000).count == 1
    assert node.keys() == []


def test_entry_does_one_step_for_all_waiting_clients(node, monkeypatch):
    monkeypatch.setattr(steps, "STEP_RECORDS", 2)
    node.apply(*map(row, range(5)))
    results = node.apply(BUILD, BUILD, SetIndex(ROWS, "other", SPEC), BUILD)
    assert [result.indexes[0].done for result in results] == [2, 2, 2, 2]
    node.restart()
    assert [node.execute(BUILD).indexes[0].state for _ in range(2)] == [IndexState.BUILDING, IndexState.READY]


def test_redis_commands_cannot_bypass_an_index(node):
    node.execute(BUILD)
    reply = node.execute(RunCommands(ROWS, (Block(0, 2, ((b"SET", b"k", b'{"n":1}'),)),)))
    assert b"must be a JSON object" in reply.answers[0]
    assert node.keys() == []


def access_node(version):
    node = AccessNode()
    node.send(RaiseVersion(version), node.ops)
    own_rows = (key_bytes(("rows", 1)),)
    for name, permissions in (("reader", {"read": (ROWS,)}), ("one", {"read": own_rows, "write": own_rows})):
        node.send(SetAccess(name, **permissions, **NEW_KEY_ARGS), node.ops)
    return node, node.credential_id("reader"), node.credential_id("one")


def test_narrow_keys_learn_nothing_about_other_records():
    node, reader, one = access_node(versions.VERSION)
    assert [error_code(node.send(BUILD, key)) for key in (reader, one, node.ops)] == ["access_denied"] * 2 + [""]
    node.send(row(2), node.ops)
    for request in (READ, IS_EMPTY):
        assert [node.read_error(request, key) for key in (reader, one)] == ["", "access_denied"]
    assert node.read_error(model.Range(ENTRIES, prefix_end(ENTRIES)), reader) == "access_denied"
    assert node.read(ReadIndex(ENTRIES, b"")).count == 1
    assert node.send(IS_READY, one).succeeded
    assert node.send(Put(("rows", 1), b'{"n":2}'), one).message.endswith("as another record")
    listed = [codec.decode_result(node.machine.reader.list_indexes(key)).indexes for key in (reader, one)]
    assert list(map(len, listed)) == [1, 0]


@pytest.mark.parametrize("request_", [IS_READY, IS_EMPTY, Txn(success=(IS_EMPTY,))])
def test_older_cluster_denies_conditions_on_indexes_as_its_other_nodes_do(request_):
    node, reader, _ = access_node(15)
    assert versions.required_version(request_) == 16
    assert error_code(node.send(request_, reader)) == "access_denied"
    assert error_code(node.send(BUILD, node.ops)) == "overloaded"
