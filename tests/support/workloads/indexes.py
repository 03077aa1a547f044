"""A workload that writes an indexed collection in every possible way, while its indexes are built and dropped.

Each read through an index is compared with a scan at the same revision, so the outcome of a write need not be known.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from random import Random

import msgspec

from kvstore import Client, Collection, Delete, Index, Put, Record, Refused, Unique
from kvstore.client.transport.pool import Route
from kvstore.protocol.codec import ReadLevel
from kvstore.protocol.indexes import ENTRIES, StoredIndex
from kvstore.protocol.keys import key_bytes
from kvstore.protocol.model import (
    Append,
    Block,
    FieldKind,
    IndexField,
    IndexList,
    IndexSpec,
    IndexState,
    ListIndexes,
    RunCommands,
    prefix_end,
)
from tests.support.checkers.history import History, Outcome
from tests.support.checkers.indexes import Row, check_entry_count, check_read, expected_rows
from tests.support.checkers.verdict import Inconsistent
from tests.support.workloads.base import retry, run_step_or_burst, try_call

COLLECTION = "indexed"
PREFIX = key_bytes((COLLECTION,))
APPENDED = key_bytes((COLLECTION, "appended"))
REDIS_ROOT = key_bytes((COLLECTION, "redis"))
KEY_COUNT = 12
# Texts that are prefixes of each other, and numbers whose digits sort differently from their values.
OWNERS = ("", "a", "a\x00", "ab", "é")
AMOUNTS = (None, -20, -3, 0, 3, 20, 100)
# Few enough that about one write in six repeats a reference.
REFERENCE_COUNT = 40
TTLS_S = (1.0, 2.0)

INDEXES = {"reference": Unique("reference"), "statement": Index("owner", "amount")}
SPECS = {
    "reference": IndexSpec((IndexField("reference", FieldKind.TEXT, b"null"),), True),
    "statement": IndexSpec((IndexField("owner", FieldKind.TEXT), IndexField("amount", FieldKind.NUMBER, b"3")), False),
}
_REJECTIONS = ("not_unique", "record_mismatch")
_EXPECTED_CODES = (*_REJECTIONS, "index_missing", "conflict", "lease_not_found", "revision_compacted")

Action = Callable[[Client, Random], Awaitable[None]]


@dataclass
class Payment:
    owner: str
    amount: int | None = 3
    reference: str | None = None


class PlainWriter:
    """The steps of a client that knows nothing about the indexes, and therefore never waits for one."""

    name = "indexes"

    def __init__(self, history: History) -> None:
        self.history = history
        self.actions: dict[Action, float] = {
            self._put: 5,
            self._put_with_ttl: 1.5,
            self._write_several: 2,
            self._append: 1,
            self._delete: 1,
            self._delete_range: 1,
            self._use_lease: 1,
            self._run_redis_command: 1,
        }

    async def step(self, kv: Client, worker: int, rng: Random) -> None:
        await run_step_or_burst(lambda: _run_one_of(self.actions, self.history, kv, worker, rng), rng)

    async def _put(self, kv: Client, rng: Random) -> None:
        await kv.put(_random_key(rng), _random_value(rng))

    async def _put_with_ttl(self, kv: Client, rng: Random) -> None:
        await kv.put(_random_key(rng), _random_value(rng), ttl=rng.choice(TTLS_S))

    async def _write_several(self, kv: Client, rng: Random) -> None:
        first, second, third = ((COLLECTION, number) for number in rng.sample(range(KEY_COUNT), 3))
        puts = [Put(first, _random_value(rng)), Put(second, _random_value(rng))]
        await kv.txn(success=[*puts, rng.choice([Delete(third), Append(APPENDED, _random_value(rng))])])

    async def _append(self, kv: Client, rng: Random) -> None:
        await kv.append(APPENDED, _random_value(rng), ttl=rng.choice([None, *TTLS_S]))

    async def _delete(self, kv: Client, rng: Random) -> None:
        await kv.delete(_random_key(rng))

    async def _delete_range(self, kv: Client, rng: Random) -> None:
        if rng.random() < 0.5:
            await kv.delete_prefix(APPENDED)
        else:
            number = rng.randrange(KEY_COUNT)
            await kv.delete((COLLECTION, number), end=(COLLECTION, number + 3))

    async def _use_lease(self, kv: Client, rng: Random) -> None:
        """Attach two records to a lease, and then revoke it or let it expire."""
        lease = (await kv.grant_lease(rng.choice(TTLS_S))).lease
        for _ in range(2):
            await kv.put(_random_key(rng), _random_value(rng), lease=lease)
        if rng.random() < 0.5:
            await kv.revoke_lease(lease)

    async def _run_redis_command(self, kv: Client, rng: Random) -> None:
        """Write a Redis key inside the collection. Its record is not JSON, so an index must reject it."""
        command = rng.choice([(b"SET", b"key", _random_value(rng)), (b"HSET", b"hash", b"owner", b"a"), (b"FLUSHDB",)])
        await kv.run_commands(RunCommands(REDIS_ROOT, (Block(0, 3, (command,)),)), writes=True)


class IndexWorkload:
    """The steps of a client that declares the indexes. Run `plain_writer` on another client."""

    name = "indexes"

    def __init__(self, history: History) -> None:
        self.history = history.part(self.name)
        self.plain_writer = PlainWriter(self.history)
        self._actions: dict[Action, float] = {
            self._read_page: 6,
            self._read_in_transaction: 2,
            self._audit: 2,
            self._write: 2,
            self._drop: 1,
        }
        self._violation: Inconsistent | None = None

    async def set_up(self, kv: Client) -> None:
        """Write some records, which the first use of each index must add to it."""
        await retry(lambda: kv.put_many({(COLLECTION, number): b'{"owner":"a"}' for number in range(KEY_COUNT)}))

    async def step(self, kv: Client, worker: int, rng: Random) -> None:
        try:
            rejection = await _run_one_of(self._actions, self.history, kv, worker, rng)
        except Inconsistent as violation:
            self._violation = self._violation or violation
            return
        if rejection is not None and rejection.code in _REJECTIONS and rejection.key is not None:
            # The record may have been written while the index was dropped, and would then block its build forever.
            entry = self.history.begin(worker, f"delete {rejection.key!r}")
            if await try_call(entry, kv.delete(rejection.key)) is not None:
                entry.ok()

    async def _read_page(self, kv: Client, rng: Random) -> None:
        name = rng.choice(list(INDEXES))
        prefix = (rng.choice(OWNERS),) if name == "statement" and rng.random() < 0.5 else ()
        start = rng.choice(AMOUNTS) if prefix else None
        limit = rng.choice([2, 100, 100])
        reverse = rng.random() < 0.5
        level = rng.choice(["linearizable", "local"])
        page = await _declare(kv).by(name).page(prefix=prefix, start=start, limit=limit, reverse=reverse, level=level)
        rows = await _scan_rows(kv, name, prefix, page.revision)
        if start is not None:
            rows = [row for row in rows if row.values[1] is not None and row.values[1] >= start]
        if reverse:
            rows.reverse()
        description = f"{name} ({prefix=}, {start=}, {limit=}, {reverse=}) at revision {page.revision}"
        check_read(description, [item.record for item in page.records], rows[:limit])

    async def _read_in_transaction(self, kv: Client, rng: Random) -> None:
        """Read an index at a past revision. If the transaction commits, that result must still have been current."""
        prefix = (rng.choice(OWNERS),)
        async with kv.transaction() as txn:
            payments = _declare(kv).within(txn)
            await txn.get(b"indexes/snapshot")
            await asyncio.sleep(rng.random() / 2)
            records = [item.record for item in await payments.by("statement").range(prefix=prefix)]
            payments.put(rng.randrange(KEY_COUNT), Payment(*prefix), keep_ttl=False)
        for revision in (txn.revision, txn.result.revision - 1):
            rows = await _scan_rows(kv, "statement", prefix, revision)
            check_read(f"a transaction's statement of {prefix}, valid at revision {revision},", records, rows)

    async def _audit(self, kv: Client, _rng: Random | None = None) -> None:
        """Check that each complete index has one entry for each record, and that no entry belongs to no index."""
        catalog = await kv._submitter.read(ListIndexes(), ReadLevel.LINEARIZABLE, 0, None, Route.ANY)  # with a revision
        assert isinstance(catalog, IndexList)
        revision = catalog.revision
        records = await _scan(kv, revision)
        expected = 0
        for status in catalog.indexes:
            if status.state is IndexState.READY:
                expected += len(expected_rows(SPECS[status.name], records))
            else:
                expected += await _count(kv, StoredIndex(status.prefix, status.name, status.spec).entries, revision)
        check_entry_count(revision, await _count(kv, ENTRIES, revision), expected)

    async def _write(self, kv: Client, rng: Random) -> None:
        _declare(kv)
        await rng.choice(list(self.plain_writer.actions))(kv, rng)

    async def _drop(self, kv: Client, rng: Random) -> None:
        await self._audit(kv)  # before the evidence is gone
        await kv.drop_index(COLLECTION, rng.choice(list(INDEXES)))

    async def finish(self, kv: Client) -> None:
        try:
            await retry(lambda: self._check_all(kv))
            for name in INDEXES:
                await retry(lambda name=name: kv.drop_index(COLLECTION, name))
            await retry(lambda: self._audit(kv))
        except Inconsistent as violation:
            self._violation = self._violation or violation

    async def _check_all(self, kv: Client) -> None:
        payments = _declare(kv)
        while True:
            try:
                await payments.build_indexes()
                break
            except Refused as rejection:
                if rejection.code not in _REJECTIONS or not (await kv.delete(rejection.key)).deleted:
                    raise
        for name in INDEXES:
            page = await payments.by(name).page(limit=1000)
            rows = await _scan_rows(kv, name, (), page.revision)
            check_read(f"{name} at revision {page.revision}", [item.record for item in page.records], rows)
        await self._audit(kv)

    def check(self) -> None:
        if self._violation is not None:
            raise self._violation


async def _run_one_of(
    actions: dict[Action, float], history: History, kv: Client, worker: int, rng: Random
) -> Refused | None:
    """Run and record an action, chosen by weight. Return its rejection, if that is one of the expected responses."""
    (action,) = rng.choices(list(actions), list(actions.values()))
    entry = history.begin(worker, action.__name__.strip("_").replace("_", " "))
    rejection = await try_call(entry, action(kv, rng), _EXPECTED_CODES)
    if entry.outcome is Outcome.OPEN:
        entry.ok(rejection and rejection.code)
    return rejection


def _declare(kv: Client) -> Collection[Payment]:
    return kv.collection(COLLECTION, Payment, indexes=INDEXES)


def _random_key(rng: Random) -> tuple[str, int]:
    return COLLECTION, rng.randrange(KEY_COUNT)


def _random_value(rng: Random) -> bytes:
    """Return a payment, which often lacks an optional field, or rarely a value that does not fit the indexes."""
    if rng.random() < 0.04:
        return rng.choice([b"not JSON", b'{"owner":7}', b'{"owner":"a","reference":7}'])
    fields: dict[str, object] = {"owner": rng.choice(OWNERS)}
    if rng.random() < 0.8:
        fields["amount"] = rng.choice(AMOUNTS)
    if rng.random() < 0.7:
        fields["reference"] = f"r{rng.randrange(REFERENCE_COUNT)}"
    return msgspec.json.encode(fields)


async def _scan(kv: Client, revision: int) -> list[Record]:
    return [record async for record in kv.scan(prefix=PREFIX, revision=revision)]


async def _scan_rows(kv: Client, name: str, prefix: tuple[str, ...], revision: int) -> list[Row]:
    rows = expected_rows(SPECS[name], await _scan(kv, revision))
    return [row for row in rows if row.values[: len(prefix)] == prefix]


async def _count(kv: Client, prefix: bytes, revision: int) -> int:
    """Count records with a digest, because ranges skip index entries."""
    return (await kv.digest(prefix, prefix_end(prefix), revision=revision)).count
