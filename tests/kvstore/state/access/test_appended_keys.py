"""Key generation and validation for `Append`. The property tests also check it against the model."""

from __future__ import annotations

from typing import Any

import pytest

import kvstore
from kvstore.cli.data import txn_text
from kvstore.protocol import limits, model
from kvstore.protocol.errors import Refused
from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.protocol.model import Add, Append, AppendResult, Delete, Put, Txn, append_key, append_position
from kvstore.redis.node.rights import could_forge
from kvstore.server.writes import quota
from tests.kvstore.state.model import code_of
from tests.kvstore.state.node import StateNode

LOG = Append(b"log/", b"x")
FIRST = b"log/0000000000000000001-0000"


def test_keys_have_the_revision_and_count_the_appends_of_nested_transactions() -> None:
    store = StateNode()
    alone, together = store.apply(LOG, Txn(success=(LOG, Txn(success=(Append(b"", b""),)), LOG)))
    assert alone == AppendResult(1, FIRST)
    assert together.results[2] == AppendResult(2, b"log/0000000000000000002-0002")
    assert list(map(append_position, store.keys())) == [(2, 1), (1, 0), (2, 0), (2, 2)]


@pytest.mark.parametrize("key", [b"", b"log/42", FIRST + b"\n", FIRST[5:], FIRST.replace(b"01-", b"+1-")])
def test_other_keys_have_no_position(key: bytes) -> None:
    with pytest.raises(ValueError, match="must end like"):
        append_position(key)


@pytest.mark.parametrize("later", [Put(FIRST, b""), Add(FIRST, 1), Delete(FIRST), Delete(b"log/", b"")])
def test_its_transaction_cannot_change_the_record(later: Any) -> None:
    store = StateNode()
    refusal = store.do(Txn(success=(LOG, Txn(success=(later,)))))
    assert (refusal.code, refusal.operation, store.keys()) == ("duplicate_key", (1, 0), [])


def test_it_never_overwrites() -> None:
    store, taken = StateNode(), append_key(b"log/", 2)
    assert code_of(store.do(Txn(success=(Put(FIRST, b""), LOG)))) == "record_exists"
    store.do(Put(taken, b"mine"))
    assert code_of(store.do(LOG)) == code_of(store.do(Txn(success=(Delete(taken), LOG)))) == "record_exists"
    assert store.value(taken) == b"mine"


def test_a_transaction_may_empty_the_log_and_then_append() -> None:
    store = StateNode()
    store.apply(LOG, Txn(success=(Delete(b"log/", b""), LOG)))
    assert store.keys() == [append_key(b"log/", 2)]


@pytest.mark.parametrize("in_transaction", [False, True])
def test_it_is_checked_like_a_put(in_transaction: bool) -> None:
    def sent(append: Append) -> Append | Txn:
        return Txn(failure=(append,)) if in_transaction else append

    longest = bytes(KEY_BYTES_MAX - model.APPEND_SUFFIX_BYTES)
    limits.check_mutation(sent(Append(longest, b"")), 0)
    for code, append in {
        "key_too_large": Append(longest + b"/", b""),
        "value_too_large": Append(b"", bytes(model.VALUE_BYTES_MAX + 1)),
        "invalid_request": Append(b"", b"", -1),
    }.items():
        with pytest.raises(Refused) as caught:
            limits.check_mutation(sent(append), 0)
        assert caught.value.code == code
    assert quota._may_grow(sent(LOG))
    assert [quota._only_adds(sent(Append(b"", b"", lease))) for lease in (0, 1)] == [True, False]
    assert [could_forge(sent(Append(prefix, b""))) for prefix in (b"redis/", b"redis/0/", b"redis")] == [1, 1, 0]


def test_the_keys_count_in_the_size_of_the_result() -> None:
    assert code_of(StateNode().do(Txn(success=(Append(bytes(4000), b""),) * 300))) == "result_too_large"


def test_the_command_line_reads_and_prints_it() -> None:
    txn = txn_text.parse(b'{"success": [{"append": {"prefix": "log/", "value": "x"}}]}')
    assert txn_text.result_lines(StateNode().do(txn), "utf8") == [f"  append: {FIRST.decode()}"]


def test_a_program_appends_alone_and_in_a_transaction(tmp_path: Any) -> None:
    with kvstore.open_embedded_sync(tmp_path / "data") as kv:
        first = kv.append(b"log/", b"1")
        with kv.transaction() as txn:
            txn.append(b"log/", b"2")
            txn.append(b"log/", b"3")
        rest = kv.range(kvstore.key_after(first.key), kvstore.prefix_end(b"log/")).records
        assert [record.value for record in rest] == [b"2", b"3"]
        assert txn.result is not None
        assert txn.result.results == tuple(AppendResult(first.revision + 1, record.key) for record in rest)
