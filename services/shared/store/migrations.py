"""Upgrades a service's records in numbered steps, which its `migrations` package lists (see CONTRIBUTING.md).

A step is a `Migration`, a `Release` or an `EmptyStep`. The steps before the first `Release` run at startup, and the
service returns 503 until they finish. Later steps run while the service is open. The last `Release` waits for the
operator's `finish-upgrade`, and any earlier one is approved at startup. For a last release with the number 21:

| position | meaning | ends |
|---|---|---|
| 20 | Only the previous format is written, so the service can be rolled back | with `finish-upgrade` |
| 20, fenced | Processes of the previous release stop themselves | after three polls |
| 21 | New writes are enabled, and the last requests that write the previous format complete | after three polls |
| beyond | One process runs the release's migrations, if it has any | at the next release |

| key, under the service's prefix | value |
|---|---|
| `migration/position` | `Position`; absent in new stores and those from 1.0.0 |
| `migration/approved/{version}` | empty; set by `finish-upgrade`, by a later release, or for a new shop |
| `migration/skipped/{number}/{key}` | empty; marks a record that could not be converted |

1. Each batch commits together with a compare-and-set of the position, so every record is converted exactly once, even
   if processes crash or run concurrently.
2. These keys are included in backups and polled, so a restored shop continues from the backup's position. Other code
   must tolerate old records, which it can encounter during a migration, after a restore or after a skip.
3. Damaged records are reported and skipped, then retried hourly and at each startup.
4. A position beyond the last known step was written by a newer version, and the process refuses to run.
   Starting a service therefore stops any process older than the previous release, at its next poll.
"""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from enum import StrEnum
from itertools import takewhile
from typing import Final
from weakref import WeakKeyDictionary

import msgspec
import structlog
from msgspec import Struct

import kvstore
from services.shared.problems import Problem
from services.shared.store.owners import Service, use_reserve
from services.shared.store.records import encode, revision_of

RECORDS_PER_PAGE: Final = 1000  # per read, up to 1 MiB
BATCH_OPERATIONS: Final = 250  # well within the 1,024 operations and comparisons that every cluster version accepts
_BATCH_BYTES: Final = 256 * 1024  # a request is limited to 1.5 MiB, and a batch's last record may add 1 MiB
_STARTUP_WAIT_S: Final = 10.0  # then start listening anyway, so that liveness probes pass
_RETRY_DELAY_S: Final = 1.0
_CONFLICT_DELAY_S: Final = 0.2  # lets the competing process make progress
POLL_INTERVAL_S: Final = 10.0
_GRACE_POLLS: Final = 3  # enough for another process to poll, and then to complete its requests and jobs
_SKIPPED_RETRY_INTERVAL_S: Final = 3600.0  # every failed retry is logged
_PAUSE_FACTOR: Final = 9  # a background migration works a tenth of the time, so it slows down when the shop is busy
_QUOTA_RATIO_MAX: Final = 0.9  # a background migration leaves the rest of the quota, and the reserve, to the shop
GATE_CACHE_S: Final = 1.0  # shorter than any restore, which may disable new writes again
_LOG_EVERY_RECORDS: Final = 20_000
_FENCED: Final = b"fenced"  # any non-empty `Position.after` is beyond the previous release's last step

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


class EmptyStep(Struct, frozen=True):
    """Keeps the number of a `Release` whose gate has been removed, because stored positions count it."""

    number: int
    name: str = "nothing to convert"


class Release:
    """The step that ends compatibility with the previous release, and the gate for writes that it would misread."""

    def __init__(self, service: Service, number: int, version: str) -> None:
        self.service = service
        self.number = number
        self.version = version
        self.approval_key = service.prefix + b"migration/approved/" + version.encode()
        self._cache: WeakKeyDictionary[kvstore.Client, tuple[bool, float]] = WeakKeyDictionary()

    async def is_enabled(self, store: kvstore.Client) -> bool:
        """Return whether this release's formats may be written. Raises `KvError`."""
        now_s = time.monotonic()
        is_enabled, expires_at_s = self._cache.get(store, (False, now_s))
        if now_s >= expires_at_s:
            position, revision = await _read_position(store, self.service)
            is_new_shop = revision == 0  # commands can run before the service's first start
            is_enabled = is_new_shop or position.done >= self.number
            self._cache[store] = (is_enabled, now_s + GATE_CACHE_S)
        return is_enabled

    async def require(self, store: kvstore.Client) -> None:
        """Raise `Problem` `upgrade_unfinished` unless this release's formats may be written."""
        if not await self.is_enabled(store):
            raise Problem(
                "upgrade_unfinished",
                f"This feature is available once the upgrade to {self.version} is finished: ask the operator to run "
                f"`python -m services {self.service} finish-upgrade`",
                is_stored=False,
            )


Step = Migration | Release | EmptyStep


class UpgradeState(StrEnum):
    """An upgrade is `unfinished` until the operator runs `finish-upgrade`, and `finishing` until its migrations end."""

    UNFINISHED = "unfinished"
    FINISHING = "finishing"
    FINISHED = "finished"


class Position(Struct, frozen=True, tag_field="v", tag=1):
    """Migration progress: `done` steps are complete, and the next has scanned `records` keys, up to `after`.

    This format must never change, because earlier versions need to read it.
    """

    done: int = 0
    after: bytes = b""
    records: int = 0


def _position_key(service: Service) -> bytes:
    return service.prefix + b"migration/position"


async def _read_position(store: kvstore.Client, service: Service) -> tuple[Position, int]:
    """Return the position and its revision, which is 0 if it has never been written."""
    record = await store.get(_position_key(service))
    if record is None:
        return Position(), 0
    try:
        return msgspec.json.decode(record.value, type=Position), record.mod_revision
    except (msgspec.DecodeError, UnicodeDecodeError):
        log.error("the migration position is damaged; rerunning all migrations", record=record.key.decode())
        return Position(), record.mod_revision


class _Cursor(Struct):
    """One process's view of the position."""

    position: Position = Position()
    revision: int = 0
    is_own: bool = False  # whether this process wrote the position
    idle_polls: int = 0  # for how many polls the position has not changed
    page_size: int = RECORDS_PER_PAGE

    def move(self, position: Position, revision: int, *, is_own: bool) -> None:
        self.position = position
        self.revision = revision
        self.is_own = is_own
        self.idle_polls = 0


class _Batch(Struct):
    """Conversions that commit in one transaction."""

    writes: list[kvstore.Operation] = []
    compare: list[kvstore.Compare] = []
    size_bytes: int = 0
    is_full: bool = False

    def add(self, record: kvstore.Record, conversion: Conversion) -> None:
        if not conversion.writes:
            return
        self.writes += conversion.writes
        self.compare += [kvstore.unchanged(record.key, record.mod_revision), *conversion.compare]
        self.size_bytes += len(record.value)
        is_large = len(self.compare) + len(self.writes) >= BATCH_OPERATIONS or self.size_bytes >= _BATCH_BYTES
        # Commit after a conversion that depends on other records, so that the next one sees its writes.
        self.is_full = is_large or bool(conversion.compare)


class Migrations:
    """A service's steps. `report` is called with the key of each skipped record.

    `new_shop_writes` returns the records that a new shop starts with. They commit together with its first position.

    Methods raise `KvError`, including `kvstore.StartupError` with the code `data_format_newer`. Those that convert
    records may also raise a retryable `Problem`.
    """

    def __init__(
        self,
        service: Service,
        *steps: Step,
        report: Callable[[kvstore.Client, bytes], Awaitable[None]] | None = None,
        new_shop_writes: Callable[[kvstore.Client], Awaitable[list[kvstore.Operation]]] | None = None,
    ) -> None:
        self.service = service
        self.steps = sorted(steps, key=lambda step: step.number)
        assert [step.number for step in self.steps] == list(range(1, len(steps) + 1))
        self.position_key = _position_key(service)
        self._startup_steps = len(list(takewhile(lambda step: not isinstance(step, Release), self.steps)))
        self._skipped_prefix = service.prefix + b"migration/skipped/"
        self._report = report
        self._new_shop_writes = new_shop_writes

    # --- for commands -------------------------------------------------------------------------------------------------

    async def check(self, store: kvstore.Client) -> None:
        """Raise `kvstore.StartupError` (`data_format_older`) if records await a startup migration. Never writes."""
        cursor = await self._read_cursor(store)
        if migration := await _first_needed(store, self.steps[cursor.position.done : self._startup_steps]):
            raise kvstore.StartupError(
                f"the {self.service} service's records are not migrated yet ({migration.name}): start that service "
                "and wait until it is ready",
                code="data_format_older",
            )

    async def state(self, store: kvstore.Client) -> UpgradeState:
        position = (await self._read_cursor(store)).position
        if position.done == len(self.steps):
            return UpgradeState.FINISHED
        approvals = await store.get_many(release.approval_key for release in self._pending_releases(position))
        return UpgradeState.UNFINISHED if None in approvals else UpgradeState.FINISHING

    async def approve(self, store: kvstore.Client) -> None:
        """Give up the option to roll back, and let the running processes finish the upgrade in the background."""
        await self._approve(store, self._pending_releases(Position()))

    async def _approve(self, store: kvstore.Client, releases: Sequence[Release]) -> None:
        while True:
            cursor = await self._read_cursor(store)
            position = cursor.position
            pending = [release for release in self._pending_releases(position) if release in releases]
            if not pending:
                return
            if self.steps[position.done] is pending[0]:
                position = Position(position.done, _FENCED)
            if await self._commit(store, cursor, position, _approvals(pending)):
                return

    async def finish(self, store: kvstore.Client, show_progress: Callable[[str], None]) -> int:
        """Approve the upgrade and wait for its last step, doing the work unless another process does.

        Return the number of damaged records that remain unconverted.
        """
        if await store.get(self.position_key) is None:  # `run` would take the wrong cluster for a new shop
            raise kvstore.StartupError(
                f"the {self.service} service has not started on this store: check the store's URL, or start the service"
            )
        await self.run(store)
        await self.approve(store)
        cursor = await self._read_cursor(store)
        shown = ""
        while cursor.position.done < len(self.steps):
            if await self.state(store) is UpgradeState.UNFINISHED:
                raise Problem("upgrade_unfinished", "An earlier backup was restored: check it, and run this again")
            if (progress := self._describe(cursor.position)) != shown:
                show_progress(progress)
                shown = progress
            await asyncio.sleep(await self._advance(store, cursor))
            await self._refresh(store, cursor)
        return (await store.range(prefix=self._skipped_prefix, count_only=True)).count

    def _pending_releases(self, position: Position) -> list[Release]:
        return [step for step in self.steps[position.done :] if isinstance(step, Release)]

    def _describe(self, position: Position) -> str:
        step = self.steps[position.done]
        if isinstance(step, Release):
            return f"Waiting {_GRACE_POLLS * POLL_INTERVAL_S:g} s for any process older than {step.version} to stop"
        return f"Migration {step.number} ({step.name}): {position.records:,} records checked"

    # --- for services -------------------------------------------------------------------------------------------------

    async def run(self, store: kvstore.Client) -> None:
        """Run pending startup migrations, approve earlier releases, and retry skipped records.

        A new shop skips all steps.
        """
        cursor = await self._read_cursor(store)
        if cursor.revision == 0 and not await _first_needed(store, self.steps):
            batch = _approvals(self._pending_releases(cursor.position))  # in case the position is ever damaged
            if self._new_shop_writes is not None:
                batch.writes += await self._new_shop_writes(store)
            await self._commit(store, cursor, Position(len(self.steps)), batch)
            await self._refresh(store, cursor)
        while cursor.position.done < self._startup_steps:
            if not await self._migrate_page(store, cursor):
                await asyncio.sleep(_CONFLICT_DELAY_S)
                await self._refresh(store, cursor)
        # Their gates are gone, so their predecessors must stop without waiting for `finish-upgrade`.
        if earlier_releases := self._pending_releases(cursor.position)[:-1]:
            await self._approve(store, earlier_releases)
        async for marker in store.scan(prefix=self._skipped_prefix):
            await self._retry(store, marker)

    @asynccontextmanager
    async def running(self, store: kvstore.Client, migrated: asyncio.Event) -> AsyncIterator[None]:
        """Keep records migrated for the duration of the block, with `migrated` set whenever the service may open.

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
        cursor = _Cursor()
        delay_s = POLL_INTERVAL_S
        last_run_s = time.monotonic()
        while True:
            await asyncio.sleep(delay_s if migrated.is_set() else _RETRY_DELAY_S)
            delay_s = POLL_INTERVAL_S
            try:
                await self._refresh(store, cursor)
                if cursor.position.done < self._startup_steps:
                    migrated.clear()
                if not migrated.is_set() or time.monotonic() - last_run_s >= _SKIPPED_RETRY_INTERVAL_S:
                    last_run_s = time.monotonic()
                    await self.run(store)
                    migrated.set()
                elif cursor.position.done < len(self.steps):
                    delay_s = await self._advance(store, cursor)
            except kvstore.StartupError as error:
                log.error("cannot migrate; stopping the service", error=str(error))
                signal.raise_signal(signal.SIGTERM)
                return
            except (kvstore.KvError, Problem) as error:
                if not migrated.is_set() or cursor.position.done < len(self.steps):
                    log.warning("migration delayed", code=error.code, error=str(error))
            except Exception:  # a bug; if this task died, the service could silently stay unavailable
                log.exception("migration failed; retrying")

    # --- steps --------------------------------------------------------------------------------------------------------

    async def _advance(self, store: kvstore.Client, cursor: _Cursor) -> float:
        """Do the next piece of background work if it is due. Return the seconds to wait before polling again."""
        if cursor.idle_polls < self._polls_to_wait(cursor):
            cursor.idle_polls += 1
            return POLL_INTERVAL_S
        step = self.steps[cursor.position.done]
        if not isinstance(step, Release):
            await _require_space(store)
            started_at_s = time.monotonic()
            await self._migrate_page(store, cursor)
            pause_s = _PAUSE_FACTOR * (time.monotonic() - started_at_s)
            return min(pause_s, POLL_INTERVAL_S / 2)  # after a whole poll, another process would take over
        if cursor.position.after == _FENCED:
            if await self._commit(store, cursor, Position(step.number), _Batch()):
                log.info("enabled the new formats", version=step.version)
            return 0.0
        if await store.get(step.approval_key) is not None:  # it was approved while earlier steps were pending
            await self._commit(store, cursor, Position(cursor.position.done, _FENCED), _Batch())
            return 0.0
        return POLL_INTERVAL_S

    def _polls_to_wait(self, cursor: _Cursor) -> int:
        """Return for how many polls the position must stay unchanged before this process may advance it."""
        position = cursor.position
        if isinstance(self.steps[position.done], Release):
            return _GRACE_POLLS if position.after == _FENCED else 0
        if isinstance(self.steps[position.done - 1], Release) and not position.after:
            return _GRACE_POLLS  # otherwise a request could still write an old record behind the scan
        # Only the last writer continues, so more processes add no load. Another takes over if it stalls.
        return 0 if cursor.is_own else 1

    async def _migrate_page(self, store: kvstore.Client, cursor: _Cursor) -> bool:
        """Convert the next page of records. Return False on a conflict."""
        position = cursor.position
        step = self.steps[position.done]
        if isinstance(step, EmptyStep):
            return await self._commit(store, cursor, Position(step.number), _Batch())
        assert isinstance(step, Migration)
        start = position.after + b"\0" if position.after else step.prefix
        page = await store.range(start, kvstore.prefix_end(step.prefix), limit=cursor.page_size)
        batch = _Batch()
        for record in page.records:
            position = Position(position.done, record.key, position.records + 1)
            if step.is_old(record):
                skip = kvstore.Put(b"%b%d/%b" % (self._skipped_prefix, step.number, record.key), b"")
                batch.add(record, await self._convert(store, step, record) or Conversion([skip]))
            if batch.is_full:
                if not await self._commit(store, cursor, position, batch):
                    return False
                batch = _Batch()
            if position.records % _LOG_EVERY_RECORDS == 0:
                log.info("migrating", migration=step.number, name=step.name, records=position.records)
        if not await self._commit(store, cursor, position if page.more else Position(step.number), batch):
            return False
        if not page.more and position.records:
            log.info("migrated", migration=step.number, name=step.name, records=position.records)
        return True

    async def _convert(self, store: kvstore.Client, step: Migration, record: kvstore.Record) -> Conversion | None:
        """Return a record's conversion, or report it and return None if it or a related record is damaged."""
        try:
            return await step.convert(store, record)
        except Exception as error:
            if isinstance(error, kvstore.KvError) or (isinstance(error, Problem) and error.retryable):
                raise
            # Log only the exception type, because its message may contain personal data.
            key = record.key.decode(errors="replace")
            log.error("a record cannot be migrated", migration=step.number, record=key, error=type(error).__name__)
        if self._report is not None:
            with suppress(kvstore.Refused):  # the store rejects the alert once its reserve is used up
                await self._report(store, record.key)
        return None

    async def _retry(self, store: kvstore.Client, marker: kvstore.Record) -> None:
        """Retry a skipped record, in case it has been repaired."""
        number, _, key = marker.key.removeprefix(self._skipped_prefix).partition(b"/")
        step = next((step for step in self.steps if b"%d" % step.number == number), None)
        if not isinstance(step, Migration):
            return
        record = await store.get(key)
        change = await self._convert(store, step, record) if record and step.is_old(record) else Conversion([])
        if change is not None:
            compare = [kvstore.unchanged(marker.key, marker.mod_revision), kvstore.unchanged(key, revision_of(record))]
            await store.txn([*compare, *change.compare], [*change.writes, kvstore.Delete(marker.key)])

    # --- the position -------------------------------------------------------------------------------------------------

    async def _read_cursor(self, store: kvstore.Client) -> _Cursor:
        position, revision = await _read_position(store, self.service)
        if (position.done, position.after) > (len(self.steps), b""):
            raise kvstore.StartupError(
                f"a newer version has upgraded the {self.service} service's records: run that version, or restore a "
                "backup from before the upgrade was finished",
                code="data_format_newer",
            )
        return _Cursor(position, revision)

    async def _refresh(self, store: kvstore.Client, cursor: _Cursor) -> None:
        stored = await self._read_cursor(store)
        if (stored.position, stored.revision) != (cursor.position, cursor.revision):
            cursor.move(stored.position, stored.revision, is_own=False)

    async def _commit(self, store: kvstore.Client, cursor: _Cursor, position: Position, batch: _Batch) -> bool:
        """Write a batch and the new position. Return False on a conflict."""
        compare = [kvstore.unchanged(self.position_key, cursor.revision), *batch.compare]
        # Use the reserve, so that a full store does not block startup.
        writes = [*batch.writes, kvstore.Put(self.position_key, encode(position)), use_reserve(self.service)]
        result = await store.txn(compare, writes)
        if result.succeeded:
            cursor.move(position, result.revision, is_own=True)
            cursor.page_size = min(cursor.page_size * 2, RECORDS_PER_PAGE)
        else:
            # A large batch of records that customers keep changing might never commit.
            cursor.page_size = max(cursor.page_size // 2, 1)
        return result.succeeded


def _approvals(releases: Sequence[Release]) -> _Batch:
    return _Batch([kvstore.Put(release.approval_key, b"") for release in releases])


async def _require_space(store: kvstore.Client) -> None:
    """Raise `kvstore.QuotaExceeded` if the store is nearly full, because each rewritten record adds to its history."""
    quota_bytes = (await store.report()).statistics["quota_bytes"]
    if quota_bytes and (await store.status()).size_bytes >= quota_bytes * _QUOTA_RATIO_MAX:
        raise kvstore.QuotaExceeded(
            f"the migration is paused while the store uses over {_QUOTA_RATIO_MAX:.0%} of its quota: raise the quota "
            "or run `kvstore compact`, and the service will resume it"
        )


async def _first_needed(store: kvstore.Client, steps: Sequence[Step]) -> Migration | None:
    """Return the first of these migrations that has a record to convert."""
    for step in steps:
        if isinstance(step, Migration):
            async for record in store.scan(prefix=step.prefix):
                if step.is_old(record):
                    return step
    return None
