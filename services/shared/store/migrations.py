"""Numbered migrations: they convert the records of earlier releases once, so all other code reads a single format.

Each service lists its own in `migrations.py`. CONTRIBUTING.md says how to add one. Every process of the service runs
the pending ones at its start. Until they are done, it responds with 503, and its background work waits.

| key, after the service's prefix | holds |
|---|---|
| `migration/position` | `Position`. It is missing in a new store, and in one of 1.0.0 |
| `migration/skipped/{number}/{key}` | nothing: this migration could not convert the record `key` |

1. One transaction writes a batch of conversions and advances the position, if that is unchanged. So each record is
   converted once, even if a process is killed, or if several run at the same time.
2. The position is part of each backup, and processes keep reading it. After a restore, they migrate again. Until
   then, and after step 3, other code can meet an old record, and must do no harm with it.
3. A damaged record is reported and skipped. It is retried at each start, and once an hour.
4. A position beyond the last known migration was written by a newer version. The process refuses to run.
"""

from __future__ import annotations

import asyncio
import itertools
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

import msgspec
import structlog
from msgspec import Struct

import kvstore
from services.shared.problems import Problem
from services.shared.store.owners import Service, from_reserve
from services.shared.store.records import encode, revision_of

PAGE_RECORDS: Final = 1000  # are read at once, and at most 1 MiB
BATCH_OPERATIONS: Final = 250  # a transaction may have 1,024 operations and comparisons
_BATCH_BYTES: Final = 256 * 1024  # a request may have 1.5 MiB, and the last record of a batch 1 MiB
_START_WITHIN_S: Final = 10.0  # then the process listens, so that a liveness probe does not kill it
_RETRY_S: Final = 1.0
_YIELD_S: Final = 0.2  # after a conflict, so that the other process can go on
POLL_S: Final = 10.0
_POLLS_PER_RETRY: Final = 360  # an hour. Each failed retry of a damaged record is logged
_LOG_EVERY_RECORDS: Final = 20_000

log = structlog.get_logger("services.migrations")


class Conversion(Struct, frozen=True):
    """The writes that convert one record. `compare` guards the other records that were read for them."""

    writes: Sequence[kvstore.Operation]
    compare: Sequence[kvstore.Compare] = ()


class Migration(Struct, frozen=True):
    """Converts each record below `prefix` for which `is_old` is true. `is_old` must not raise."""

    number: int
    name: str
    prefix: bytes
    is_old: Callable[[kvstore.Record], bool]
    convert: Callable[[kvstore.Client, kvstore.Record], Awaitable[Conversion]]


class Position(Struct, frozen=True, tag_field="v", tag=1):
    """`done` migrations are complete. The next one has read `records` records, up to the key `after`. Earlier versions
    must be able to read this record, so its format never changes."""

    done: int = 0
    after: bytes = b""
    records: int = 0


class Migrations:
    """All migrations of a service. `report` is called with the key of each skipped record."""

    def __init__(
        self,
        service: Service,
        *steps: Migration,
        report: Callable[[kvstore.Client, bytes], Awaitable[None]] | None = None,
    ) -> None:
        assert [step.number for step in steps] == list(range(1, len(steps) + 1))
        self.service = service
        self.position_key = service.prefix + b"migration/position"
        self._skipped = service.prefix + b"migration/skipped/"
        self._steps = steps
        self._report = report

    async def check(self, store: kvstore.Client) -> None:
        """Check that a command can read the records. It writes nothing. Raises `KvError`, and `kvstore.StartupError`
        with the code `data_format_older` or `data_format_newer`."""
        position, _ = await self._position(store)
        for step in self._steps[position.done :]:
            async for record in store.scan(prefix=step.prefix):
                if step.is_old(record):
                    raise kvstore.StartupError(
                        f"the records of the service {self.service} are not migrated yet ({step.name}): start that "
                        "service, and wait until it is ready",
                        code="data_format_older",
                    )

    async def run(self, store: kvstore.Client) -> None:
        """Run the pending migrations, and retry the skipped records. Raises `KvError`, a retryable `Problem`, and
        `kvstore.StartupError` with the code `data_format_newer`."""
        while True:
            position, revision = await self._position(store)
            if position.done == len(self._steps):
                break
            if not await self._migrate_page(store, position, revision):
                await asyncio.sleep(_YIELD_S)
        async for mark in store.scan(prefix=self._skipped):
            await self._retry(store, mark)

    @asynccontextmanager
    async def running(self, store: kvstore.Client, migrated: asyncio.Event) -> AsyncIterator[None]:
        """Keep the records migrated within the block. `migrated` is set while they are. Raises `kvstore.StartupError`
        for the records of a newer version. If these appear later, it stops the process."""
        migrated.clear()
        try:
            async with asyncio.timeout(_START_WITHIN_S):
                await self.run(store)
            migrated.set()
        except kvstore.StartupError:
            raise
        except (kvstore.KvError, Problem, TimeoutError):
            pass  # `_keep_migrated` goes on, and logs what it waits for
        keeping = asyncio.create_task(self._keep_migrated(store, migrated))
        try:
            yield
        finally:
            keeping.cancel()
            with suppress(asyncio.CancelledError):
                await keeping

    async def _keep_migrated(self, store: kvstore.Client, migrated: asyncio.Event) -> None:
        for polls in itertools.count(1):
            await asyncio.sleep(POLL_S if migrated.is_set() else _RETRY_S)
            try:
                if (await self._position(store))[0].done < len(self._steps):
                    migrated.clear()
                if not migrated.is_set() or polls % _POLLS_PER_RETRY == 0:
                    await self.run(store)
                    migrated.set()
            except kvstore.StartupError as error:
                log.error("the service stops", error=str(error))
                signal.raise_signal(signal.SIGTERM)
                return
            except (kvstore.KvError, Problem) as error:
                if not migrated.is_set():
                    log.warning("migration waits", code=error.code, error=str(error))
            except Exception:  # a bug. If this task ended, the service could stay closed without a line in its log
                log.exception("migration failed, and is retried")

    async def _position(self, store: kvstore.Client) -> tuple[Position, int]:
        """Return the position and the revision of its record."""
        record, position = await store.get(self.position_key), Position()
        if record is not None:
            try:
                position = msgspec.json.decode(record.value, type=Position)
            except (msgspec.DecodeError, UnicodeDecodeError):
                log.error("the position of the migrations is damaged, so all run again", record=record.key.decode())
        if (position.done, position.after) > (len(self._steps), b""):
            raise kvstore.StartupError(
                f"a newer version has migrated the records of the service {self.service}, and this one knows only "
                f"{len(self._steps)} of its migrations: run that version, or restore a backup from before the upgrade",
                code="data_format_newer",
            )
        return position, revision_of(record)

    async def _migrate_page(self, store: kvstore.Client, position: Position, revision: int) -> bool:
        """Convert the next page of records. Return False if somebody else has changed the position or a record."""
        step = self._steps[position.done]
        start = position.after + b"\0" if position.after else step.prefix
        page = await store.range(start, kvstore.prefix_end(step.prefix), limit=PAGE_RECORDS)
        compare: list[kvstore.Compare] = []
        writes: list[kvstore.Operation] = []
        size = 0

        async def commit(to: Position) -> bool:
            nonlocal revision, size
            # A full store must not keep the shop closed, as long as it has a reserve.
            success = [*writes, kvstore.Put(self.position_key, encode(to)), from_reserve(self.service)]
            result = await store.txn([kvstore.unchanged(self.position_key, revision), *compare], success)
            revision, size, compare[:], writes[:] = result.revision, 0, [], []
            return result.succeeded

        for count, record in enumerate(page.records, position.records + 1):
            if step.is_old(record):
                skip = kvstore.Put(b"%b%d/%b" % (self._skipped, step.number, record.key), b"")
                change = await self._convert(store, step, record) or Conversion([skip])
                compare += [kvstore.unchanged(record.key, record.mod_revision), *change.compare]
                writes += change.writes
                size += len(record.value)
                # If a conversion has read other records, the next one must see what it writes to them.
                is_last = change.compare or len(compare) + len(writes) >= BATCH_OPERATIONS or size >= _BATCH_BYTES
                if is_last and not await commit(Position(position.done, record.key, count)):
                    return False
            if count % _LOG_EVERY_RECORDS == 0:
                log.info("migrating", migration=step.number, name=step.name, records=count)
        records = position.records + len(page.records)
        if page.more:
            return await commit(Position(position.done, page.records[-1].key, records))
        if (is_done := await commit(Position(step.number))) and records:
            log.info("migrated", migration=step.number, name=step.name, records=records)
        return is_done

    async def _convert(self, store: kvstore.Client, step: Migration, record: kvstore.Record) -> Conversion | None:
        """Return the conversion of a record. If it is damaged, or one that belongs to it, report that and return
        None."""
        try:
            return await step.convert(store, record)
        except Exception as error:
            if isinstance(error, kvstore.KvError) or (isinstance(error, Problem) and error.retryable):
                raise
            key, why = record.key.decode(errors="replace"), type(error).__name__  # its text may have personal data
            log.error("a record cannot be migrated", migration=step.number, record=key, error=why)
        if self._report is not None:
            with suppress(kvstore.Refused):  # a full store takes no alert
                await self._report(store, record.key)
        return None

    async def _retry(self, store: kvstore.Client, mark: kvstore.Record) -> None:
        """Convert a skipped record, if somebody has repaired it."""
        number, _, key = mark.key.removeprefix(self._skipped).partition(b"/")
        step = next((step for step in self._steps if b"%d" % step.number == number), None)
        if step is None:
            return
        record = await store.get(key)
        change = await self._convert(store, step, record) if record and step.is_old(record) else Conversion([])
        if change is not None:
            compare = [kvstore.unchanged(mark.key, mark.mod_revision), kvstore.unchanged(key, revision_of(record))]
            await store.txn([*compare, *change.compare], [*change.writes, kvstore.Delete(mark.key)])
