"""Check authorisation against a reference model, using random requests and permissions.

    .venv/bin/python -m tests.kvstore.state.access.permissions_model --requests 100000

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
from kvstore.state.applier import UNAUTHENTICATED
from kvstore.state.machine import DATA
from tests.kvstore.state.model import Call, decode_results, encode_entry, error_code, in_range
from tests.support.fakes.storage import MemoryDisk

# The keyspace is every key of up to two of these bytes. `\x01` and `c` never occur in a prefix, so that the gaps
# between prefixes contain keys.
LETTERS = (b"\x00", b"\x01", b"a", b"b", b"c", b"\xff")
KEYSPACE = [b"", *LETTERS, *map(b"".join, product(LETTERS, LETTERS))]
PREFIX_LETTERS = (b"\x00", b"a", b"b", b"\xff")
CREDENTIAL_ID = 3
ADMIN = 5


def is_allowed(access_key: AccessKey, request: Any) -> bool:
    def covers(prefixes: tuple[bytes, ...], start: bytes, end: bytes | None) -> bool:
        keys = [start] if end is None else [key for key in KEYSPACE if in_range(key, start, end)]
        return all(any(key.startswith(prefix) for prefix in prefixes) for key in keys)

    def overlaps_append_only(start: bytes, end: bytes | None) -> bool:
        return any(key.startswith(access_key.append) for key in KEYSPACE if in_range(key, start, end))

    if access_key.admin:
        return True
    if isinstance(request, Txn):
        compares = all(covers(access_key.read, compare.key, compare.end) for compare in request.compare)
        return compares and all(is_allowed(access_key, inner) for inner in (*request.success, *request.failure))
    if isinstance(request, (Range, Digest)):
        return covers(access_key.read, request.start, request.end)
    if isinstance(request, Put):
        return covers(access_key.write + access_key.append, request.key, None) and (
            not request.prev or covers(access_key.read, request.key, None)
        )
    if isinstance(request, Append):
        return covers(access_key.write + access_key.append, request.prefix, None)
    if isinstance(request, (Add, Delete)):
        start, end = (request.key, None) if isinstance(request, Add) else (request.start, request.end)
        return (
            covers(access_key.write, start, end)
            and covers(access_key.read, start, end)
            and not overlaps_append_only(start, end)
        )
    if isinstance(request, (ListLeases, ListAccess, Export, ReadChanges)):
        return covers(access_key.read, b"", b"")
    return isinstance(request, GrantLease) and bool(access_key.write + access_key.append)


class RequestGenerator:
    def __init__(self, rng: Random) -> None:
        self._rng = rng

    def key(self, min_length: int = 0) -> bytes:
        return b"".join(self._rng.choices(PREFIX_LETTERS, k=self._rng.randint(min_length, 2)))

    def access_key(self) -> AccessKey:
        rng = self._rng
        read, write = (tuple({self.key() for _ in range(rng.choice([0, 1, 1, 2, 4]))}) for _ in "rw")
        is_admin = rng.random() < 0.05
        append = () if is_admin else tuple({self.key(1) for _ in range(rng.choice([0, 0, 1, 3]))})
        return AccessKey("shop", 2, read, write, is_admin, (model.AccessSecret(CREDENTIAL_ID, bytes(32)),), append)

    def range(self) -> tuple[bytes, bytes | None]:
        start = self.key()
        end = self._rng.choice([None, b"", self.key(), self.key(), model.prefix_end(self.key())])
        if end is None:
            return start or b"a", None
        return (end, start) if end and end < start else (start, end)

    def operation(self, depth: int = 1) -> Any:
        rng = self._rng
        kind = rng.randrange(7 if depth < 3 else 6)
        if kind < 2:
            return Put(self.key(1), b"1", prev=rng.random() < 0.3)
        if kind == 2:
            return rng.choice([Add(self.key(1), 1), Append(self.key(), b"1")])
        if kind == 3:
            start, end = self.range()
            return Delete(start, end=end)
        if kind < 6:
            return Range(*self.range())
        start, end = self.range()
        compares = (Compare(start, Target.VERSION, Relation.EQUAL, 0, end),) * rng.choice([0, 1])
        branches = [tuple(self.operation(depth + 1) for _ in range(rng.choice([0, 1, 2]))) for _ in "sf"]
        return Txn(compares, *branches)

    def other_request(self) -> Any:
        start, end = self.range()
        reads = (ListLeases(), ListAccess(), Export(), ReadChanges(), Digest(start, end or b"", 1, 1))
        return self._rng.choice([*reads, GrantLease(5000), Compact(1)])


def check_against_model(seed: int, count: int) -> tuple[int, int]:
    """Authorise `count` random requests, and return how many were allowed and denied.

    Raises `AssertionError` at the first decision that differs from the model.
    """
    requests = RequestGenerator(rng := Random(seed))
    admin = AccessKey("ops", 4, (), (), True, (model.AccessSecret(ADMIN, bytes(32)),))
    allowed_count = checked_count = 0
    while checked_count < count:
        key = requests.access_key()
        machine = open_machine(MemoryDisk().open, "state")
        machine.state.access = Access({"shop": key, "ops": admin}, 9)
        appended: set[model.Record] = set()
        for _ in range(min(200, count - checked_count)):
            checked_count += 1
            request = requests.operation() if rng.random() < 0.85 else requests.other_request()
            expected = is_allowed(key, request)
            is_read = isinstance(request, (Range, ListLeases, ListAccess, Export, ReadChanges, Digest))
            context = f"seed {seed}: {request} with {key}"
            if is_read:
                denial = machine.reader.authorize_read(request, CREDENTIAL_ID)
                assert denial != UNAUTHENTICATED
                assert (denial is None) is expected, context
            if not is_read or isinstance(request, Range):
                before = machine.revision
                payload = encode_entry(1, [Call(request, credential_id=CREDENTIAL_ID)])
                [response] = decode_results(machine.apply(machine.applied_index + 1, 1, DATA, payload))
                assert (error_code(response) != "access_denied") is expected, context
                assert expected or machine.revision == before, f"{context} was denied but changed the store"
                if key.append and machine.revision != before:
                    records = decode_results([machine.reader.read(Range(b"", b""))])[0].records
                    assert appended <= set(records), f"{context} changed an append-only record"
                    appended = {record for record in records if record.key.startswith(key.append)}
            allowed_count += expected
        machine.close()
    return allowed_count, checked_count - allowed_count


def main() -> None:
    parser = argparse.ArgumentParser(description="Check authorisation against a reference model.")
    parser.add_argument("--requests", type=int, default=100_000)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    allowed, denied = check_against_model(options.seed, options.requests)
    print(f"{options.requests} requests, {allowed} allowed and {denied} denied: all match the model")


if __name__ == "__main__":
    main()
