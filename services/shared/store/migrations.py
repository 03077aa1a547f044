"""Numbered migrations, which convert records from earlier releases so that other code reads a single format.

Each service lists them in its `migrations.py` (see CONTRIBUTING.md). Every process runs the pending ones at startup,
and returns 503 and holds back background work until they finish.

| key, under the service's prefix | value |
|---|---|
| `migration/position` | `Position`; absent in new stores and those from 1.0.0 |
| `migration/skipped/{number}/{key}` | empty; marks a record that could not be converted |

1. Each batch commits together with a compare-and-set of the position, so every record is converted exactly once, even
   if processes crash or run concurrently.
2. The position is included in backups and polled, so migrations rerun after a restore. Other code must tolerate old
   records, which it can encounter until then or after a skip.
3. Damaged records are reported and skipped, then retried hourly and at each startup.
4. A position beyond the last known migration was written by a newer version, and the process refuses to run.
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
from services.shared.store.owners import Service, use_reserve
from services.shared.store.records import encode, revision_of

RECORDS_PER_PAGE: Final = 1000  # per read, up to 1 MiB
BATCH_OPERATIONS: Final = 250  # a transaction is limited to 1,024 operations and comparisons
_BATCH_BYTES: Final = 256 * 1024  # a request is limited to 1.5 MiB, and a batch's last record may add 1 MiB
_STARTUP_WAIT_S: Final = 10.0  # then start listening anyway, so that liveness probes pass
_RETRY_DELAY_S: Final = 1.0
_CONFLICT_DELAY_S: Final = 0.2  # lets the competing process make progress
POLL_INTERVAL_S: Final = 10.0
_POLLS_PER_RETRY: Final = 360  # hourly, because every failed retry is logged
_LOG_EVERY_RECORDS: Final = 20_000

log = structlog.get_logger("services.migrations")


class Conversion(Struct, frozen=True):
    """The writes that convert a record. `compare` guards any other records that they depend on."""

    writes: Sequence[kvstore.Operation]
    compare: Sequence[kvstore.Compare] = ()


class Migration(Struct, frozen=True):
    """Converts each record under `prefix` for which `is_old` is true. `is_old` must not raise."""

    number: int
    name: str
    prefix: bytes
    is_old: Callable[[kvstore.Record], bool]
    convert: Callable[[kvstore.Client, kvstore.Record], Awaitable[Conversion]]


class Position(Struct, frozen=True, tag_field="v", tag=1):
    """Migration progress: `done` migrations are complete, and the next has scanned `records` keys, up to `after`.

    This format must never change, because earlier versions need to read it.
    """

    done: int = 0
    after: bytes = b""
    records: int = 0


class Migrations:
    """A service's migrations. `report` is called with the key of each skipped record."""

    def __init__(
        self,
        service: Service,
        *steps: Migration,
        report: Callable[[kvstore.Client, bytes], Awaitable[None]] | None = None,
    ) -> None:
        assert [step.number for step in steps] == list(range(1, len(steps) + 1))
        self.service = service
        self.position_key = service.prefix + b"migration/position"
        self._skipped_prefix = service.prefix + b"migration/skipped/"
        self._steps = steps
        self._report = report

    async def check(self, store: kvstore.Client) -> None:
        """Verify, without writing, that the records are in the current format.

        Raises `KvError`, or `kvstore.StartupError` with the code `data_format_older` or `data_format_newer`.
        """
        position, _ = await self._position(store)
        for step in self._steps[position.done :]:
            async for record in store.scan(prefix=step.prefix):
                if step.is_old(record):
                    raise kvstore.StartupError(
                        f"the {self.service} service's records are not migrated yet ({step.name}): start that service "
                        "and wait until it is ready",
                        code="data_format_older",
                    )

    async def run(self, store: kvstore.Client) -> None:
        """Run pending migrations and retry skipped records.

        Raises `KvError`, a retryable `Problem`, or `kvstore.StartupError` with the code `data_format_newer`.
        """
        while True:
            position, revision = await self._position(store)
            if position.done == len(self._steps):
                break
            if not await self._migrate_page(store, position, revision):
                await asyncio.sleep(_CONFLICT_DELAY_S)
        async for marker in store.scan(prefix=self._skipped_prefix):
            await self._retry(store, marker)

    @asynccontextmanager
    async def running(self, store: kvstore.Client, migrated: asyncio.Event) -> AsyncIterator[None]:
        """Keep records migrated for the duration of the block, with `migrated` set whenever they are up to date.

        Data from a newer version raises `kvstore.StartupError` on entry, or stops the process if it appears later.
        """
        migrated.clear()
        try:
            async with asyncio.timeout(_STARTUP_WAIT_S):
                await self.run(store)
            migrated.set()
        except kvstore.StartupError:
            raise
        except (kvstore.KvError, Problem, TimeoutError):
            pass  # `_keep_migrated` retries and logs the cause
        task = asyncio.create_task(self._keep_migrated(store, migrated))
        try:
            yield
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    async def _keep_migrated(self, store: kvstore.Client, migrated: asyncio.Event) -> None:
        for poll_count in itertools.count(1):
            await asyncio.sleep(POLL_INTERVAL_S if migrated.is_set() else _RETRY_DELAY_S)
            try:
                if (await self._position(store))[0].done < len(self._steps):
                    migrated.clear()
                if not migrated.is_set() or poll_count % _POLLS_PER_RETRY == 0:
                    await self.run(store)
                    migrated.set()
            except kvstore.StartupError as error:
                log.error("cannot migrate; stopping the service", error=str(error))
                signal.raise_signal(signal.SIGTERM)
                return
            except (kvstore.KvError, Problem) as error:
                if not migrated.is_set():
                    log.warning("migration delayed", code=error.code, error=str(error))
            except Exception:  # a bug; if this task died, the service could silently stay unavailable
                log.exception("migration failed; retrying")

    async def _position(self, store: kvstore.Client) -> tuple[Position, int]:
        record, position = await store.get(self.position_key), Position()
        if record is not None:
            try:
                position = msgspec.json.decode(record.value, type=Position)
            except (msgspec.DecodeError, UnicodeDecodeError):
                log.error("the migration position is damaged; rerunning all migrations", record=record.key.decode())
        if (position.done, position.after) > (len(self._steps), b""):
            raise kvstore.StartupError(
                f"a newer version has migrated the {self.service} service's records, and this version knows only "
                f"{len(self._steps)} migrations: run the newer version, or restore a backup from before the upgrade",
                code="data_format_newer",
            )
        return position, revision_of(record)

    async def _migrate_page(self, store: kvstore.Client, position: Position, revision: int) -> bool:
        """Convert the next page of records. Return False on a conflict."""
        step = self._steps[position.done]
        start = position.after + b"\0" if position.after else step.prefix
        page = await store.range(start, kvstore.prefix_end(step.prefix), limit=RECORDS_PER_PAGE)
        compare: list[kvstore.Compare] = []
        writes: list[kvstore.Operation] = []
        size = 0

        async def commit(new_position: Position) -> bool:
            nonlocal revision, size
            # Use the reserve, so that a full store does not block startup.
            success = [*writes, kvstore.Put(self.position_key, encode(new_position)), use_reserve(self.service)]
            result = await store.txn([kvstore.unchanged(self.position_key, revision), *compare], success)
            revision, size, compare[:], writes[:] = result.revision, 0, [], []
            return result.succeeded

        for count, record in enumerate(page.records, position.records + 1):
            if step.is_old(record):
                skip = kvstore.Put(b"%b%d/%b" % (self._skipped_prefix, step.number, record.key), b"")
                change = await self._convert(store, step, record) or Conversion([skip])
                compare += [kvstore.unchanged(record.key, record.mod_revision), *change.compare]
                writes += change.writes
                size += len(record.value)
                # Commit after a conversion that depends on other records, so that the next one sees its writes.
                ends_batch = change.compare or len(compare) + len(writes) >= BATCH_OPERATIONS or size >= _BATCH_BYTES
                if ends_batch and not await commit(Position(position.done, record.key, count)):
                    return False
            if count % _LOG_EVERY_RECORDS == 0:
                log.info("migrating", migration=step.number, name=step.name, records=count)
        record_count = position.records + len(page.records)
        if page.more:
            return await commit(Position(position.done, page.records[-1].key, record_count))
        if (is_done := await commit(Position(step.number))) and record_count:
            log.info("migrated", migration=step.number, name=step.name, records=record_count)
        return is_done

    async def _convert(self, store: kvstore.Client, step: Migration, record: kvstore.Record) -> Conversion | None:
        """Return a record's conversion, or report it and return None if it or a related record is damaged."""
        try:
            return await step.convert(store, record)
        except Exception as error:
            if isinstance(error, kvstore.KvError) or (isinstance(error, Problem) and error.retryable):
                raise
            # Log only the exception type, because its message may contain personal data.
            key, error_type = record.key.decode(errors="replace"), type(error).__name__
            log.error("a record cannot be migrated", migration=step.number, record=key, error=error_type)
        if self._report is not None:
            with suppress(kvstore.Refused):  # the store rejects the alert once its reserve is used up
                await self._report(store, record.key)
        return None

    async def _retry(self, store: kvstore.Client, marker: kvstore.Record) -> None:
        """Retry a skipped record, in case it has been repaired."""
        number, _, key = marker.key.removeprefix(self._skipped_prefix).partition(b"/")
        step = next((step for step in self._steps if b"%d" % step.number == number), None)
        if step is None:
            return
        record = await store.get(key)
        change = await self._convert(store, step, record) if record and step.is_old(record) else Conversion([])
        if change is not None:
            compare = [kvstore.unchanged(marker.key, marker.mod_revision), kvstore.unchanged(key, revision_of(record))]
            await store.txn([*compare, *change.compare], [*change.writes, kvstore.Delete(marker.key)])
