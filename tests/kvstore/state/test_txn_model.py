"""Compares transactions with the model: many small ones in each batch, with every operation after
every other, nested or not."""

from __future__ import annotations

from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.protocol.model import Add, Append, Compare, Delete, Put, Range, Relation, SortBy, Target, Txn, append_key
from kvstore.server.assembly import open_machine
from kvstore.state.machine import DATA
from tests.kvstore.state.model import Model, decode_results, encode_entry, normalise
from tests.support.fakes.storage import MemoryDisk
from tests.support.length import length

KEYS = [b"a", b"b", b"c", b"d"]
# Some keys are those that an append will want.
keys = st.sampled_from(KEYS * 3 + [append_key(b"b", revision) for revision in range(1, 8)])
appends = st.builds(Append, st.sampled_from([b"b", b"b", b"c"]), st.just(b"1"))
ends = st.none() | keys | st.just(b"")
puts = st.builds(Put, keys, st.sampled_from([b"1", b"2", b"x"]), st.just(0), st.booleans())
adds = st.builds(Add, keys, st.sampled_from([-1, 1, 2]), st.sampled_from([None, 0]), st.sampled_from([None, 2]))
deletes = st.builds(Delete, keys, ends, st.booleans())
ranges = st.builds(
    Range,
    keys,
    ends,
    st.sampled_from([0, 0, 1]),
    st.sampled_from([0, 0, 0, 3, 4, 5, 6, 7]),
    st.booleans(),
    st.sampled_from([False, False, True]),
    st.booleans(),
    st.sampled_from([SortBy.KEY, SortBy.KEY, SortBy.VALUE, SortBy.VERSION]),
)
compares = st.builds(
    Compare, keys, st.just(Target.VALUE), st.sampled_from(Relation), st.sampled_from([b"1", b"x"]), ends
) | st.builds(
    Compare,
    keys,
    st.sampled_from([target for target in Target if target is not Target.VALUE]),
    st.sampled_from(Relation),
    st.integers(0, 3),
    ends,
)
single = puts | adds | appends | deletes | ranges


def transactions(operations: st.SearchStrategy[Any], compares_max: int) -> st.SearchStrategy[Any]:
    branch = st.lists(operations, max_size=4).map(tuple)
    return st.builds(Txn, st.lists(compares, max_size=compares_max).map(tuple), branch, branch)


nested = transactions(single | transactions(single, 1), 1)


def check(batches: list[list[Any]]) -> None:
    model, machine = Model(), open_machine(MemoryDisk().open, "state")
    for index, requests in enumerate(batches, 1):
        responses = decode_results(machine.apply(index, 1, DATA, encode_entry(index, requests)))
        expected = model.apply(index, requests)
        assert [normalise(response) for response in responses] == [normalise(response) for response in expected]
        whole = Range(b"", b"")
        assert decode_results([machine.read(whole)]) == [model.operate(whole)]
    for revision in range(1, model.revision + 1):
        whole = Range(b"", b"", revision=revision)
        assert decode_results([machine.read(whole)]) == [model.operate(whole)]
    machine.close()


@settings(max_examples=length(short=100, long=200), deadline=None)
@given(st.lists(st.lists(puts | deletes | adds, max_size=4), max_size=1), st.lists(nested, min_size=1, max_size=4))
def test_transactions_in_a_batch(before: list[list[Any]], requests: list[Any]) -> None:
    check([*before, requests])


@settings(max_examples=length(short=50, long=100), deadline=None)
@given(st.lists(transactions(single, 0).map(lambda txn: Txn((), txn.success)), min_size=1, max_size=6))
def test_plain_transactions_in_a_batch(requests: list[Any]) -> None:
    check([[Put(b"b", b"1"), Put(b"d", b"x")], requests])
