"""Request validation gives clear errors, even for deeply nested or wrongly typed arguments."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

import kvstore
from kvstore import Client, Refused
from kvstore.protocol import limits, model
from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.protocol.model import Add, Compare, Delete, Put, Range, Relation, Target, Txn
from tests.support.fakes.server import FakeCluster


@pytest.fixture
async def cluster() -> AsyncIterator[FakeCluster]:
    async with FakeCluster(1) as cluster:
        yield cluster


@pytest.fixture
async def kv(cluster: FakeCluster) -> AsyncIterator[Client]:
    async with kvstore.connect(cluster.endpoints) as kv:
        yield kv


def nested_txn(depth: int, innermost: Put | Range) -> Txn:
    txn = Txn((), (innermost,), ())
    for _ in range(depth - 1):
        txn = Txn((), (txn,), ())
    return txn


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"success": ["x"]}, r"an operation must be a Put, .* not str \(operation 0\)"),
        ({"success": "x"}, r"an operation must be a Put, .* not str \(operation 0\)"),
        ({"failure": [Put(b"a", b""), Txn((), (None,), ())]}, r"not NoneType \(operation 1\.0\)"),  # type: ignore[arg-type]
        ({"success": [Compare(b"a", Target.VERSION, Relation.EQUAL, 0)]}, "not Compare"),
        ({"compare": ["x"], "success": [Put(b"a", b"")]}, "a condition must be a Compare, not str"),
        ({"compare": ["x"], "success": [Range(b"a")]}, "a condition must be a Compare, not str"),
    ],
)
async def test_wrong_type_in_transaction_raises_descriptive_type_error(
    kv: Client, cluster: FakeCluster, arguments: dict[str, Any], message: str
) -> None:
    with pytest.raises(TypeError, match=message):
        await kv.txn(**arguments)
    assert not cluster.nodes[0].writes
    assert not cluster.nodes[0].reads


@pytest.mark.parametrize("innermost", [Put(b"a", b""), Range(b"a")])
@pytest.mark.parametrize("depth", [8, 9, 900, 2000, 20_000])
async def test_nesting_is_limited_independently_of_the_stack(kv: Client, depth: int, innermost: Put | Range) -> None:
    txn = nested_txn(depth - 1, innermost)  # `kv.txn` adds another level
    if depth == 8:
        await kv.txn(success=[txn])
        return
    with pytest.raises(Refused) as caught:
        await kv.txn(success=[txn])
    assert caught.value.code == "too_many_operations"
    with pytest.raises(Refused):
        await kv.txn(success=[Put(b"b", b""), txn])
    with pytest.raises(Refused):
        limits.is_read_only(nested_txn(depth, innermost))


OVERSIZED_KEY = b"k" * (KEY_BYTES_MAX + 1)


@pytest.mark.parametrize(
    ("operation", "code"),
    [
        (Put(b"k" * KEY_BYTES_MAX, b"v" * model.VALUE_BYTES_MAX, lease=model.LEASE_ID_MAX), None),
        (Put(b"", b""), "key_empty"),
        (Put(OVERSIZED_KEY, b""), "key_too_large"),
        (Put(b"k", b"v" * (model.VALUE_BYTES_MAX + 1)), "value_too_large"),
        (Put(b"k", b"", lease=-1), "invalid_request"),
        (Put(b"k", b"", lease=model.LEASE_ID_MAX + 1), "invalid_request"),
        (Add(b"k", model.INT64_MAX, min=0), None),
        (Add(b"k", model.INT64_MIN), None),
        (Add(b"", 1), "key_empty"),
        (Add(OVERSIZED_KEY, 1), "key_too_large"),
        (Add(b"k", model.INT64_MAX + 1), "invalid_request"),
        (Add(b"k", model.INT64_MIN - 1), "invalid_request"),
        (Add(b"k", 1, min=model.INT64_MIN - 1), "invalid_request"),
        (Add(b"k", 1, max=model.INT64_MAX + 1), "invalid_request"),
        (Add(b"k", 1, min=0, max=-1), "invalid_request"),
        (Range(b"k"), None),
        (Range(b""), "key_empty"),
        (Range(OVERSIZED_KEY), "key_too_large"),
        (Range(b"k", limit=-1), "invalid_range"),
        (Range(b"k", revision=-1), "invalid_range"),
        (Range(b"b", b"a"), "invalid_range"),
        (Delete(b""), "key_empty"),
    ],
)
def test_limits_are_identical_inside_and_outside_transactions(operation: Any, code: str | None) -> None:
    """Operations in a transaction go through a separate fast path first."""
    for request in (
        operation,
        Txn(success=(operation,)),
        Txn(failure=(operation,)),
        Txn(success=(Txn(success=(operation,)),)),
    ):
        if code is None:
            limits.check_mutation(request, 1)
            continue
        with pytest.raises(Refused) as caught:
            limits.check_mutation(request, 1)
        assert caught.value.code == code


@pytest.mark.parametrize("request_", [model.RemoveAccess("Ada 🩷"), model.EndSecret("Ada 🩷", 1)])
def test_name_that_pythons_quote_differently_never_reaches_the_log(request_: model.Mutation) -> None:
    with pytest.raises(Refused, match="access_key_unknown"):
        limits.check_mutation(request_, 0)
