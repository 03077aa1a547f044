"""Check authorisation against a reference model, using random requests and permissions.

    .venv/bin/python -m tests.kvstore.state.access.access_rights --requests 100000

The model enumerates a small keyspace and checks each key in a request's range against the prefixes, whereas the
implementation uses sorted intervals. No request may modify a record under one of its sender's append-only prefixes.
"""

from __future__ import annotations

import argparse
from itertools import product
from random import Random
from typing import Any

from kvstore.protocol import model
from kvstore.protocol.model import (
    AccessKey,
    Add,
    Append,
    Compact,
    Compare,
    Delete,
    Digest,
    Export,
    GrantLease,
    ListAccess,
    ListLeases,
    Put,
    Range,
    ReadChanges,
    Relation,
    Target,
    Txn,
)
from kvstore.server.assembly import open_machine
from kvstore.state.access.keys import Access
from kvstore.state.machine import DATA, UNAUTHENTICATED
from tests.kvstore.state.model import Call, code_of, decoded, entry, in_range
from tests.support.fakes.storage import MemoryDisk

# All keys of up to two bytes. `\x01` and `c` never occur in a prefix, so that the gaps between prefixes contain keys.
LETTERS = (b"\x00", b"\x01", b"a", b"b", b"c", b"\xff")
WORLD = [b"", *LETTERS, *map(b"".join, product(LETTERS, LETTERS))]
PREFIX_LETTERS = (b"\x00", b"a", b"b", b"\xff")
ACTOR, ADMIN = 3, 5


# --- the model --------------------------------------------------------------------------------------------------------


def may(key: AccessKey, request: Any) -> bool:
    def all_of(prefixes: tuple[bytes, ...], start: bytes, end: bytes | None) -> bool:
        keys = [start] if end is None else [one for one in WORLD if in_range(one, start, end)]
        return all(any(one.startswith(prefix) for prefix in prefixes) for one in keys)

    def appends_in(start: bytes, end: bytes | None) -> bool:
        return any(one.startswith(key.append) for one in WORLD if in_range(one, start, end))

    if key.admin:
        return True
    if isinstance(request, Txn):
        compares = all(all_of(key.read, compare.key, compare.end) for compare in request.compare)
        return compares and all(may(key, inner) for inner in (*request.success, *request.failure))
    if isinstance(request, (Range, Digest)):
        return all_of(key.read, request.start, request.end)
    if isinstance(request, Put):
        return all_of(key.write + key.append, request.key, None) and (
            not request.prev or all_of(key.read, request.key, None)
        )
    if isinstance(request, Append):
        return all_of(key.write + key.append, request.prefix, None)
    if isinstance(request, (Add, Delete)):
        start, end = (request.key, None) if isinstance(request, Add) else (request.start, request.end)
        return all_of(key.write, start, end) and all_of(key.read, start, end) and not appends_in(start, end)
    if isinstance(request, (ListLeases, ListAccess, Export, ReadChanges)):
        return all_of(key.read, b"", b"")
    return isinstance(request, GrantLease) and bool(key.write + key.append)


# --- random requests --------------------------------------------------------------------------------------------------


class Requests:
    def __init__(self, chance: Random) -> None:
        self._chance = chance

    def key(self, least: int = 0) -> bytes:
        return b"".join(self._chance.choices(PREFIX_LETTERS, k=self._chance.randint(least, 2)))

    def rights(self) -> AccessKey:
        chance = self._chance
        read, write = (tuple({self.key() for _ in range(chance.choice([0, 1, 1, 2, 4]))}) for _ in "rw")
        is_admin = chance.random() < 0.05
        append = () if is_admin else tuple({self.key(1) for _ in range(chance.choice([0, 0, 1, 3]))})
        return AccessKey("shop", 2, read, write, is_admin, (model.AccessSecret(ACTOR, bytes(32)),), append)

    def range(self) -> tuple[bytes, bytes | None]:
        start, end = self.key(), self._chance.choice([None, b"", self.key(), self.key(), model.prefix_end(self.key())])
        if end is None:
            return start or b"a", None
        return (end, start) if end and end < start else (start, end)

    def operation(self, depth: int = 1) -> Any:
        chance = self._chance
        kind = chance.randrange(7 if depth < 3 else 6)
        if kind < 2:
            return Put(self.key(1), b"1", prev=chance.random() < 0.3)
        if kind == 2:
            return chance.choice([Add(self.key(1), 1), Append(self.key(), b"1")])
        if kind == 3:
            return Delete(*self.range())
        if kind < 6:
            return Range(*self.range())
        start, end = self.range()
        compares = (Compare(start, Target.VERSION, Relation.EQUAL, 0, end),) * chance.choice([0, 1])
        branches = [tuple(self.operation(depth + 1) for _ in range(chance.choice([0, 1, 2]))) for _ in "sf"]
        return Txn(compares, *branches)

    def other(self) -> Any:
        start, end = self.range()
        reads = (ListLeases(), ListAccess(), Export(), ReadChanges(), Digest(start, end or b"", 1, 1))
        return self._chance.choice([*reads, GrantLease(5000), Compact(1)])


def compare(seed: int, count: int) -> tuple[int, int]:
    """Authorise `count` random requests, and return how many were allowed and denied.

    Raises `AssertionError` at the first decision that differs from the model.
    """
    requests = Requests(chance := Random(seed))
    admin = AccessKey("ops", 4, (), (), True, (model.AccessSecret(ADMIN, bytes(32)),))
    allowed = judged = 0
    while judged < count:
        key = requests.rights()
        machine = open_machine(MemoryDisk().open, "state")
        machine._access = Access({"shop": key, "ops": admin}, 9)
        appended: set[model.Record] = set()
        for _ in range(min(200, count - judged)):
            judged += 1
            request = requests.operation() if chance.random() < 0.85 else requests.other()
            expected = may(key, request)
            is_read = isinstance(request, (Range, ListLeases, ListAccess, Export, ReadChanges, Digest))
            where = f"seed {seed}: {request} with {key}"
            if is_read:
                refused = machine.authorize_read(request, ACTOR)
                assert refused != UNAUTHENTICATED
                assert (refused is None) is expected, where
            if not is_read or isinstance(request, Range):
                before = machine.revision
                payload = entry(1, [Call(request, actor=ACTOR)])
                [response] = decoded(machine.apply(machine.applied_index + 1, 1, DATA, payload))
                assert (code_of(response) != "access_denied") is expected, where
                assert expected or machine.revision == before, f"{where} was denied but changed the store"
                if key.append and machine.revision != before:
                    records = decoded([machine.read(Range(b"", b""))])[0].records
                    assert appended <= set(records), f"{where} changed an append-only record"
                    appended = {record for record in records if record.key.startswith(key.append)}
            allowed += expected
        machine.close()
    return allowed, judged - allowed


def main() -> None:
    parser = argparse.ArgumentParser(description="Check authorisation against a reference model.")
    parser.add_argument("--requests", type=int, default=100_000)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    allowed, refused = compare(options.seed, options.requests)
    print(f"{options.requests} requests, {allowed} allowed and {refused} refused: no decision differs from the model")


if __name__ == "__main__":
    main()
