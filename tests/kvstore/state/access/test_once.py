"""The stored results of transactions, which belong to an access key."""

from __future__ import annotations

import pytest

from kvstore.protocol import codec, limits, model, versions
from kvstore.protocol.errors import Refused, Unavailable
from kvstore.protocol.model import Add, Delete, GetOnce, Put, PutOnce, Range, SetAccess, Txn
from kvstore.protocol.secret import hash_secret
from kvstore.state.once import ONCE_PREFIX
from tests.kvstore.state.model import error_code
from tests.kvstore.state.node import NEW_KEY_ARGS, AccessNode

KEY = bytes(model.ONCE_KEY_BYTES)
SHOPS_RECORD = ONCE_PREFIX + b"shop/" + KEY


def stored(node, credential_id):
    reader = node.machine.reader
    assert reader.authorize_read(GetOnce(KEY), credential_id) is None
    return [record.value for record in codec.decode_result(reader.get_once(GetOnce(KEY), credential_id)).records]


def test_each_access_key_has_its_own_results():
    node = AccessNode()
    assert not error_code(node.send(PutOnce(KEY, b"mail", 1000), node.mail))
    assert stored(node, node.shop) == stored(node, node.ops) == []
    assert not error_code(node.send(PutOnce(KEY, b"shop", 1000), node.shop))
    node.restart()
    assert (stored(node, node.shop), stored(node, node.mail)) == ([b"shop"], [b"mail"])
    assert node.read_error(Range(SHOPS_RECORD), node.mail) == "access_denied"


def test_second_result_rejects_the_whole_transaction():
    node = AccessNode()
    txn = Txn(success=(Add(b"order/count", 1), PutOnce(KEY, b"", 1000)))
    assert [error_code(node.send(txn, node.shop)) for _ in range(2)] == ["", "conflict"]
    assert node.value(b"order/count") == b"1"
    assert error_code(node.send(Txn(success=(PutOnce(KEY, b"", 1000),) * 2), node.mail)) == "conflict"
    assert stored(node, node.mail) == []


def test_result_survives_a_new_secret_and_a_replaced_key():
    node = AccessNode()
    node.send(PutOnce(KEY, b"first", 1000), node.shop)
    node.send(model.AddSecret("shop", hash_secret("new"), 1000), node.ops)
    node.send(model.EndSecret("shop", node.shop), node.ops)
    assert stored(node, node.credential_id("shop", "new")) == [b"first"]
    node.send(model.RemoveAccess("shop"), node.ops)
    node.send(SetAccess("shop", write=(b"order/",), **NEW_KEY_ARGS), node.ops)
    assert stored(node, node.credential_id("shop")) == [b"first"]


def test_not_even_an_admin_can_forge_or_delete_a_result():
    node = AccessNode()
    node.send(model.RaiseVersion(versions.VERSION), node.ops)
    assert error_code(node.send(Put(SHOPS_RECORD, b"forged"), node.ops)) == "invalid_request"
    node.send(PutOnce(KEY, b"real", 1000), node.shop)
    assert error_code(node.send(Delete(SHOPS_RECORD), node.ops)) == "invalid_request"
    assert node.send(Delete(b"", end=b""), node.ops).deleted == 0
    assert stored(node, node.shop) == [b"real"]


def test_result_expires():
    node = AccessNode()
    node.send(PutOnce(KEY, b"result", 1000), node.shop)
    node.now_ms += 1000
    node.send(model.ExpireLeases(), node.ops)
    assert stored(node, node.shop) == []


def test_key_that_may_write_nothing_cannot_store_results():
    node = AccessNode()
    node.send(SetAccess("reader", read=(b"",), **NEW_KEY_ARGS), node.ops)
    node.send(SetAccess("logger", append=(b"log/",), **NEW_KEY_ARGS), node.ops)
    txn = Txn(success=(PutOnce(KEY, b"", 1000),))
    assert error_code(node.send(txn, node.credential_id("reader"))) == "access_denied"
    assert not error_code(node.send(txn, node.credential_id("logger")))


@pytest.mark.parametrize(
    "put",
    [PutOnce(b"/", b"", 1000), PutOnce(KEY, b"", 0), PutOnce(KEY, bytes(model.VALUE_BYTES_MAX + 1), 1000)],
    ids=["key", "ttl", "value"],
)
def test_limits(put):
    with pytest.raises(Refused):
        limits.check_mutation(Txn(success=(put,)), 0)


def test_older_members_never_receive_one():
    with pytest.raises(Unavailable, match="upgrade_pending"):
        versions.check(Txn(success=(Txn(success=(PutOnce(KEY, b"", 1000),)),)), versions.ONCE_VERSION - 1)
