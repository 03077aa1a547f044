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
from kvstore.redis.node.permissions import could_forge
from kvstore.server.writes import quota
from tests.kvstore.state.model import error_code
from tests.kvstore.state.node import StateNode

APPEND = Append(b"log/", b"x")
FIRST_KEY = b"log/0000000000000000001-0000"


def test_key_contains_revision_and_index_within_transaction() -> None:
    store = StateNode()
    append_result, txn_result = store.apply(APPEND, Txn(success=(APPEND, Txn(success=(Append(b"", b""),)), APPEND)))
    assert append_result == AppendResult(1, FIRST_KEY)
    assert txn_result.results[2] == AppendResult(2, b"log/0000000000000000002-0002")
    assert list(map(append_position, store.keys())) == [(2, 1), (1, 0), (2, 0), (2, 2)]


@pytest.mark.parametrize("key", [b"", b"log/42", FIRST_KEY + b"\n", FIRST_KEY[5:], FIRST_KEY.replace(b"01-", b"+1-")])
def test_append_position_rejects_other_keys(key: bytes) -> None:
    with pytest.raises(ValueError, match="must have a suffix"):
        append_position(key)


@pytest.mark.parametrize(
    "operation", [Put(FIRST_KEY, b""), Add(FIRST_KEY, 1), Delete(FIRST_KEY), Delete(b"log/", end=b"")]
)
def test_transaction_cannot_modify_record_it_appended(operation: Any) -> None:
    store = StateNode()
    error = store.execute(Txn(success=(APPEND, Txn(success=(operation,)))))
    assert (error.code, error.operation, store.keys()) == ("duplicate_key", (1, 0), [])


def test_append_never_overwrites() -> None:
    store = StateNode()
    next_key = append_key(b"log/", 2)
    assert error_code(store.execute(Txn(success=(Put(FIRST_KEY, b""), APPEND)))) == "record_exists"
    store.execute(Put(next_key, b"mine"))
    assert (
        error_code(store.execute(APPEND))
        == error_code(store.execute(Txn(success=(Delete(next_key), APPEND))))
        == "record_exists"
    )
    assert store.value(next_key) == b"mine"


def test_transaction_can_clear_log_and_then_append() -> None:
    store = StateNode()
    store.apply(APPEND, Txn(success=(Delete(b"log/", end=b""), APPEND)))
    assert store.keys() == [append_key(b"log/", 2)]


@pytest.mark.parametrize("in_transaction", [False, True])
def test_append_is_validated_like_put(in_transaction: bool) -> None:
    def wrap(append: Append) -> Append | Txn:
        return Txn(failure=(append,)) if in_transaction else append

    longest = bytes(KEY_BYTES_MAX - model.APPEND_SUFFIX_BYTES)
    limits.check_mutation(wrap(Append(longest, b"")), 0)
    for code, append in {
        "key_too_large": Append(longest + b"/", b""),
        "value_too_large": Append(b"", bytes(model.VALUE_BYTES_MAX + 1)),
        "invalid_request": Append(b"", b"", -1),
    }.items():
        with pytest.raises(Refused) as caught:
            limits.check_mutation(wrap(append), 0)
        assert caught.value.code == code
    assert quota._may_grow(wrap(APPEND))
    assert [quota._only_adds(wrap(Append(b"", b"", lease))) for lease in (0, 1)] == [True, False]
    assert [could_forge(wrap(Append(prefix, b""))) for prefix in (b"redis/", b"redis/0/", b"redis")] == [1, 1, 0]


def test_generated_keys_count_towards_result_size() -> None:
    assert error_code(StateNode().execute(Txn(success=(Append(bytes(4000), b""),) * 300))) == "result_too_large"


def test_cli_parses_and_prints_append() -> None:
    txn = txn_text.parse(b'{"success": [{"append": {"prefix": "log/", "value": "x"}}]}')
    assert txn_text.result_lines(StateNode().execute(txn), "utf8") == [f"  append: {FIRST_KEY.decode()}"]


def test_client_appends_directly_and_in_transaction(tmp_path: Any) -> None:
    with kvstore.open_embedded_sync(tmp_path / "data") as kv:
        first = kv.append(b"log/", b"1")
        with kv.transaction() as txn:
            txn.append(b"log/", b"2")
            txn.append(b"log/", b"3")
        rest = kv.range(kvstore.key_after(first.key), kvstore.prefix_end(b"log/")).records
        assert [record.value for record in rest] == [b"2", b"3"]
        assert txn.result is not None
        assert txn.result.results == tuple(AppendResult(first.revision + 1, record.key) for record in rest)
