"""Compares every index with a full scan, after each entry of a random log that uses all write paths."""

from __future__ import annotations

import json
from collections import Counter
from random import Random
from typing import Any

import pytest

from kvstore.protocol import codec, model, versions
from kvstore.protocol.indexes import CATALOG, ENTRIES, StoredIndex
from kvstore.protocol.keys import key_bytes
from kvstore.protocol.model import (
    Add,
    Append,
    Block,
    Compact,
    Compare,
    Delete,
    ExpireLeases,
    FieldKind,
    GrantLease,
    IndexField,
    IndexSpec,
    IndexState,
    Put,
    RaiseVersion,
    Range,
    ReadIndex,
    Record,
    Relation,
    RevokeLease,
    RunCommands,
    SetIndex,
    Target,
    Txn,
    prefix_end,
)
from kvstore.state.indexes import steps
from kvstore.state.storage.layout import HEADER_BYTES
from tests.kvstore.state.model import error_code
from tests.kvstore.state.node import StateNode
from tests.support.checkers.indexes import check_read, expected_rows, field_values

pytestmark = pytest.mark.integration

OUTER = key_bytes(("shop",))
INNER = key_bytes(("shop", "orders"))
UNINDEXED = key_bytes(("shopping",))
KEYS = [prefix + key_bytes((number,)) for prefix in (OUTER, INNER, INNER, UNINDEXED) for number in range(7)]
LEASES = (1, 2)
# The JSON of each field. Some values are equal although their text differs.
FIELDS = {
    "name": [json.dumps(text) for text in ("", "a", "a\0", "a\0b", "ab", "é", "\uffff", "😀")] + ['"\\u0061"', '"é"'],
    "code": [*map(str, range(-12, 13)), "1.0", '"2"', "1e1", "-0", '"0.5"', "-0.25", "-0.2", "1" + "0" * 30, "null"],
    "paid": ["true", "false", "null"],
    "day": ['"2027-03-01"', '"2027-02-28"', '"0001-01-01"', "null"],
    "at": ['"2027-03-01T00:00:00Z"', '"2027-03-01T01:00:00+01:00"', '"2027-02-28T23:30:00.5-00:45"', "null"],
    "local": ['"2027-03-01T00:00:00"', '"2027-03-01 00:00:00.000001"', '"1969-12-31T23:59:59"'],
    "id": [f'"{digit * 8}-0000-0000-0000-{"0" * 12}"' for digit in "09aAf"],
}
MISFITS = [b"", b"7", b"[]", b"{", b"{}", b'{"name":7}', b'{"name":"a","code":"x"}', b'{"name":"a","at":"2027-03-01"}']
_NAME = IndexField("name", FieldKind.TEXT)
_CODE = IndexField("code", FieldKind.NUMBER, b"null")
_PAID = IndexField("paid", FieldKind.BOOLEAN, b"false")
_DAY = IndexField("day", FieldKind.DATE, b"null")
_AT = IndexField("at", FieldKind.AWARE_TIME, b'"2027-03-01T00:10:00Z"')
_LOCAL = IndexField("local", FieldKind.NAIVE_TIME, b"null")
_ID = IndexField("id", FieldKind.UUID, b"null")
INDEXES = [
    StoredIndex(OUTER, "code", IndexSpec((_CODE,), True)),
    StoredIndex(OUTER, "name", IndexSpec((_NAME, _CODE), False)),
    StoredIndex(INNER, "name", IndexSpec((_NAME, _AT, _ID), True)),
    StoredIndex(INNER, "day", IndexSpec((_PAID, _DAY, _LOCAL), False)),
]
# What a run must exercise to be worth anything.
SITUATIONS = {
    *("not_unique", "record_mismatch", "lease_full", "invalid_request"),
    *("build: not_unique", "build: record_mismatch", "built", "dropped"),
    *("redis rejected", "redis accepted", "expired", "revoked", "counted", "past read", "index_missing"),
}


class RandomRequests:
    def __init__(self, rng: Random) -> None:
        self._rng = rng

    def request(self) -> Any:
        rng = self._rng
        weights = {
            self._operation: 12,
            self._txn: 4,
            self._index_step: 7,
            self._lease: 3,
            self._redis: 1,
            self._count: 1,
        }
        return rng.choices(list(weights), list(weights.values()))[0]()

    def _value(self) -> bytes:
        rng = self._rng
        if rng.random() < 0.08:
            return rng.choice(MISFITS)
        names = [name for name in FIELDS if name == "name" or rng.random() < 0.7]
        return ("{" + ", ".join(f'"{name}": {rng.choice(FIELDS[name])}' for name in names) + "}").encode()

    def _operation(self) -> Any:
        rng = self._rng
        lease = rng.choice([0, 0, 0, 0, -3000, -3000, *LEASES])  # a negative lease is a TTL
        roll = rng.random()
        if roll < 0.7:
            return Put(rng.choice(KEYS), self._value(), lease)
        if roll < 0.8:
            return Append(rng.choice([OUTER, INNER]), self._value(), lease)
        if roll < 0.9:
            return Delete(rng.choice(KEYS))
        if roll < 0.94:
            start, end = sorted(rng.sample(KEYS, 2))
            return Delete(start, end=end)
        whole_store = Delete(b"", end=b"")
        reserved = [Put(CATALOG, b""), Put(rng.choice(INDEXES).entries, b"x"), Delete(ENTRIES, end=b"")]
        return rng.choice([Add(rng.choice(KEYS), 1), whole_store, *reserved])

    def _txn(self) -> Txn:
        rng = self._rng
        operations = [self._txn() if rng.random() < 0.1 else self._operation() for _ in range(rng.randint(1, 3))]
        exists = Compare(rng.choice(KEYS), Target.VERSION, Relation.GREATER, 0)
        return Txn((exists,), tuple(operations), (self._operation(),))

    def _index_step(self) -> SetIndex:
        index = self._rng.choice(INDEXES)
        return SetIndex(index.prefix, index.name, None if self._rng.random() < 0.08 else index.spec)

    def _lease(self) -> Any:
        lease = self._rng.choice(LEASES)
        return self._rng.choice(
            [GrantLease(8000, lease), GrantLease(20_000, lease), RevokeLease(lease), ExpireLeases()]
        )

    def _redis(self) -> RunCommands:
        rng = self._rng
        command = rng.choice([(b"SET", b"a", self._value()), (b"SADD", b"b", b"x"), (b"DEL", b"a", b"b")])
        return RunCommands(rng.choice([OUTER, INNER, UNINDEXED]) + b"redis/", (Block(0, 3, (command,)),))

    def _count(self) -> Txn:
        """Return a transaction that tests whether an index has more than five records, and also scans them."""
        index = self._rng.choice(INDEXES)
        compare = Compare(index.entries, Target.COUNT, Relation.GREATER, 5, prefix_end(index.entries))
        scan = Range(index.prefix, prefix_end(index.prefix))
        return Txn((compare,), (scan,), (scan,))


class IndexedNode(StateNode):
    """Checks each response, and each index after each entry."""

    def __init__(self, rng: Random, seen: Counter[str]) -> None:
        super().__init__()
        self._rng = rng
        self._seen = seen
        self._ready_since: dict[bytes, int] = {}  # by `StoredIndex.entries`
        self.execute(RaiseVersion(versions.VERSION))

    def scan(self, prefix: bytes, revision: int = 0) -> tuple[Record, ...]:
        return self.read(Range(prefix, prefix_end(prefix), 0, revision)).records

    def apply_and_check(self, requests: list[Any]) -> None:
        revision = self.machine.state.position.revision
        before = self.scan(OUTER)
        maintained = self._indexes_in(IndexState.BUILDING, IndexState.READY)
        results = self.apply(*requests)
        if type(requests[0]) is Put and error_code(results[0]) in ("not_unique", "record_mismatch"):
            assert any(_conflicts(index, requests[0], before) for index in maintained), results[0]
        if len(requests) == 1 and error_code(results[0]):
            assert self.machine.state.position.revision == revision
        for request, result in zip(requests, results, strict=True):
            self._observe(request, result)
        assert {index.entries for index in self._indexes_in(IndexState.READY)} == self._ready_since.keys()
        for index in self._indexes_in(IndexState.READY):
            self._check_read(index, 0)
        self._check_entries()

    def check_past_read(self) -> None:
        position = self.machine.state.position
        revision = self._rng.randint(max(position.compacted_revision, position.revision - 30), position.revision)
        index = self._rng.choice(INDEXES)
        if not revision:
            return
        if revision >= self._ready_since.get(index.entries, model.INT64_MAX):
            self._check_read(index, revision)
            self._seen["past read"] += 1
        else:
            result = self.read(ReadIndex(index.entries, prefix_end(index.entries), 0, revision))
            assert error_code(result) == "index_missing"
            self._seen["index_missing"] += 1

    def _indexes_in(self, *states: IndexState) -> list[StoredIndex]:
        statuses = self.machine.reader.list_indexes(0)
        return [
            StoredIndex(status.prefix, status.name, status.spec)
            for status in codec.decode_result(statuses).indexes
            if status.state in states
        ]

    def _observe(self, request: Any, result: Any) -> None:
        seen = self._seen
        if code := error_code(result):
            seen[f"build: {code}" if type(request) is SetIndex else code] += 1
        elif type(request) is SetIndex:
            (index,) = (index for index in INDEXES if (index.prefix, index.name) == (request.prefix, request.name))
            if result.indexes and result.indexes[0].state is IndexState.READY:
                seen["built"] += index.entries not in self._ready_since
                self._ready_since.setdefault(index.entries, result.revision)
            else:
                seen["dropped"] += self._ready_since.pop(index.entries, None) is not None
        elif type(request) is RunCommands:
            seen["redis rejected" if b"record_mismatch" in result.answers[0] else "redis accepted"] += 1
        elif type(request) in (ExpireLeases, RevokeLease):
            seen["expired" if type(request) is ExpireLeases else "revoked"] += result.count
        elif type(request) is Txn and (entries := request.compare[0].key).startswith(ENTRIES):
            assert result.succeeded == (entries in self._ready_since and len(result.results[0].records) > 5)
            seen["counted"] += result.succeeded

    def _check_read(self, index: StoredIndex, revision: int) -> None:
        rows = expected_rows(index.spec, self.scan(index.prefix, revision))
        reverse = self._rng.random() < 0.3
        limit = self._rng.choice([0, 0, 0, 3])
        result = self.read(ReadIndex(index.entries, prefix_end(index.entries), limit, revision, reverse))
        if reverse:
            rows.reverse()
        check_read(f"{index.name} at revision {revision}", result.records, rows[: limit or None])
        assert result.more == (0 < limit < len(rows))

    def _check_entries(self) -> None:
        """Check that each entry belongs to an index, and unless that is being dropped, to a record of its own."""
        entries = dict(self.machine.state.records.scan(ENTRIES, prefix_end(ENTRIES)))
        for index in self._indexes_in(IndexState.BUILDING, IndexState.READY):
            keys = [index.prefix + packed[HEADER_BYTES:] for packed in _pop_prefix(entries, index.entries)]
            assert len(set(keys)) == len(keys)
            assert set(keys) <= {record.key for record in self.scan(index.prefix)}
        for index in self._indexes_in(IndexState.DROPPING):
            _pop_prefix(entries, index.entries)
        assert entries == {}


def _pop_prefix(records: dict[bytes, bytes], prefix: bytes) -> list[bytes]:
    return [records.pop(key) for key in list(records) if key.startswith(prefix)]


def _conflicts(index: StoredIndex, put: Put, records: tuple[Record, ...]) -> bool:
    """Return whether an index has a reason to reject a put."""
    if not put.key.startswith(index.prefix):
        return False
    values = field_values(index.spec, put.value)
    if values is None:
        return True
    others = [record for record in records if record.key.startswith(index.prefix) and record.key != put.key]
    is_taken = any(field_values(index.spec, record.value) == values for record in others)
    return index.spec.is_unique and None not in values and is_taken


def run_log(seed: int, entry_count: int, seen: Counter[str], monkeypatch: pytest.MonkeyPatch) -> None:
    rng = Random(seed)
    monkeypatch.setattr(steps, "STEP_RECORDS", (2, 5, 512)[seed % 3])
    monkeypatch.setattr(model, "LEASE_KEYS_MAX", 10)  # two records with all indexes, so a TTL may expire in steps
    requests = RandomRequests(rng)
    node = IndexedNode(rng, seen)
    for _ in range(entry_count):
        node.now_ms += rng.choice([0, 10, 500])
        node.apply_and_check([requests.request() for _ in range(rng.choice([1, 1, 3, 8]))])
        node.check_past_read()
        if rng.random() < 0.03:
            node.execute(Compact(max(1, node.machine.state.position.revision - rng.randrange(10))))
        if rng.random() < 0.03:
            node.restart()
    assert all(record.key < CATALOG[:1] for record in node.read(Range(b"", b"")).records)


@pytest.mark.parametrize(
    "seeds",
    [range(3), *(pytest.param(range(first, first + 20), marks=pytest.mark.slow) for first in (3, 23, 43))],
    ids=lambda seeds: f"seeds {seeds[0]} to {seeds[-1]}",
)
def test_indexes_match_a_full_scan(seeds: range, monkeypatch: pytest.MonkeyPatch) -> None:
    seen: Counter[str] = Counter()
    for seed in seeds:
        print(f"seed {seed}")
        run_log(seed, 400, seen, monkeypatch)
    assert SITUATIONS - set(+seen) == set()
