"""Back-office imports. The file and its progress are kept in the store, and a worker runs the import as a durable job.

| key, after `orders/import/` | value |
|---|---|
| `latest` | `Import` |
| `file/{id}/{offset}` | a compressed chunk of the file, deleted once the import completes |
| `remarks/{id}/{position}/{offset}` | a compressed list of `Remark` |
| `remarks/{id}/{position}/{offset}/changes` | a compressed list of `FieldChange` |

Each import replaces the previous one, so these records do not accumulate.

If the worker dies, another resumes after the last batch recorded in `Import.place`. Repeating a batch creates no
duplicates.

**Authorisation.** Every product write checks that the session that started the import has not been revoked. Revocation
markers expire after `TOKEN_TTL_S`, so an import also stops if it goes half that time without a check. Any authorised
staff member can resume it under their own session.
"""

from __future__ import annotations

import asyncio
import io
import tempfile
import zlib
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, closing
from typing import Any, BinaryIO, Final

import msgspec
from msgspec import Struct
from msgspec.structs import asdict, replace

import kvstore
from kvstore import unstable
from services.contracts.catalogue.imports import FieldChange, ImportBody, ImportState, Remark
from services.orders.catalogue.import_export.header import check_header
from services.orders.catalogue.import_export.image_sources import image_sources
from services.orders.catalogue.import_export.importer import Batch, Importer, Report, open_file
from services.shared.auth.tokens import TOKEN_TTL_S
from services.shared.problems import Problem
from services.shared.spreadsheets.questions import NO_ANSWERS, Ambiguous, Answers, Question
from services.shared.store.audit_log import AuditLog, Change, StaffRequest
from services.shared.store.ids import IdGenerator, now_ms, timestamp
from services.shared.store.owners import Service
from services.shared.store.records import body_of, encode, revision_of
from services.shared.work import jobs

IMPORT_JOB: Final = "import-products"
LATEST_KEY: Final = b"orders/import/latest"
_FILES_PREFIX: Final = b"orders/import/file/"
_REMARKS_PREFIX: Final = b"orders/import/remarks/"
_CHUNK_BYTES: Final = 512 * 1024  # half the maximum value size
_REMARKS_PER_CHUNK: Final = 250  # also applies to changes; at most 700 KB
_CHANGES_SUFFIX: Final = b"/changes"
_CHANGES_KEPT_MAX: Final = 100_000  # per import, because the download is built in memory
_DELETE_BATCH_SIZE: Final = 32  # up to 16 MiB of file chunks
_HEARTBEAT_INTERVAL_S: Final = 2.0  # bounds how long an import takes to notice a stop request
HEARTBEAT_TIMEOUT_MS: Final = TOKEN_TTL_S * 1000 // 2
_ATTEMPTS_MAX: Final = 16  # on conflict; a running import rewrites its record a few times a second


class Import(Struct, frozen=True, tag_field="v", tag=1):
    """The stored state of an import.

    - `starter`: the request that started it, cleared when it ends.
    - `looked_ms`: when that request's session was last known to be valid.
    - `place`: the file position of the last product included in `report`.
    """

    id: int
    currency: str
    is_dry_run: bool
    created_ms: int
    user_id: int = 0
    starter: StaffRequest | None = None
    looked_ms: int = 0
    state: ImportState = ImportState.RUNNING
    place: int = 0
    report: Report = msgspec.field(default_factory=Report)
    failure: str = ""
    questions: list[Question] = []
    answers: Answers = NO_ANSWERS

    @property
    def is_running(self) -> bool:
        return self.state is ImportState.RUNNING and now_ms() - self.looked_ms < HEARTBEAT_TIMEOUT_MS

    def body(self) -> ImportBody:
        state = ImportState.STOPPED if self.state is ImportState.RUNNING and not self.is_running else self.state
        return body_of(ImportBody, self, state=state, created_at=timestamp(self.created_ms), **asdict(self.report))


decode_import: Final = msgspec.json.Decoder(Import).decode
_decode_remarks: Final = msgspec.json.Decoder(list[Remark]).decode
_decode_changes: Final = msgspec.json.Decoder(list[FieldChange]).decode


class _Stopped(Exception):
    """The import was stopped or replaced, or the session that started it has ended."""


class Imports:
    """Creates, controls and runs imports. One instance per process.

    Only the order service knows whether the shop `is_public`, which the report depends on, so it tells the job.
    """

    def __init__(self, store: kvstore.Client, *, is_public: bool = False) -> None:
        self._store = store
        self._is_public = is_public
        self._audit = AuditLog(store, Service.ORDERS)
        self._ids = IdGenerator()

    async def latest(self) -> tuple[Import | None, int]:
        record = await self._store.get(LATEST_KEY)
        return decode_import(record.value) if record is not None else None, revision_of(record)

    async def read(self, import_id: int) -> tuple[Import, int]:
        """Return an import and the revision of its record. Raises `Problem` `not_found`."""
        latest, revision = await self.latest()
        if latest is None or latest.id != import_id:
            raise Problem("not_found", "There is no such import. Only the latest one is kept")
        return latest, revision

    async def create(
        self, content: bytes, currency: str, answers: Answers, staff: StaffRequest, *, is_dry_run: bool
    ) -> Import:
        """Store a file and start importing it.

        Raises `Problem`: `invalid_file`, `import_running`, `invalid_token`.
        """
        await asyncio.to_thread(check_header, io.BytesIO(content), answers)
        latest, revision = await self.latest()
        busy_error = Problem("import_running", "Another import is running: wait for it to finish, or stop it")
        if latest is not None and latest.is_running:
            raise busy_error
        new_import = _as_running(Import(self._ids.next(), currency, is_dry_run, now_ms(), answers=answers), staff)
        prefix = _key_prefix(_FILES_PREFIX, new_import.id)
        guard = kvstore.unchanged(LATEST_KEY, revision)
        for offset in range(0, len(content), _CHUNK_BYTES):
            chunk = await asyncio.to_thread(zlib.compress, content[offset : offset + _CHUNK_BYTES], 1)
            put = kvstore.Put(b"%b%010d" % (prefix, offset), chunk)
            if not (await self._store.txn([*staff.session_guards, guard], [put])).succeeded:
                break  # the write below fails for the same reason and reports it
        if not await self._write(new_import, revision, staff):
            raise busy_error
        return new_import

    async def start(self, import_id: int, staff: StaffRequest) -> Import:
        """Apply a finished dry run or resume a stopped import. Any other import is returned unchanged.

        Raises `Problem`: `not_found`, `contended`, `invalid_token`.
        """
        for _ in range(_ATTEMPTS_MAX):
            current, revision = await self.read(import_id)
            state = current.body().state
            if state is ImportState.DONE and current.is_dry_run:
                current = Import(current.id, current.currency, False, now_ms(), answers=current.answers)
            elif state is not ImportState.STOPPED:
                return current
            if await self._write(current := _as_running(current, staff), revision, staff):
                return current
        raise Problem("contended", "The import was modified concurrently: try again")

    async def answer(self, import_id: int, answers: Answers, staff: StaffRequest) -> Import:
        """Read a failed import's file again with other answers. Repeating an answer changes nothing.

        Raises `Problem`: `not_found`, `import_started`, `contended`, `invalid_token`.
        """
        for _ in range(_ATTEMPTS_MAX):
            current, revision = await self.read(import_id)
            if answers == current.answers:
                return current
            if current.state is not ImportState.FAILED:  # someone may be about to apply the dry run that they saw
                raise Problem("import_started", "The import has started with other answers: upload the file again")
            restarted = Import(current.id, current.currency, current.is_dry_run, now_ms(), answers=answers)
            if await self._write(restarted := _as_running(restarted, staff), revision, staff):
                return restarted
        raise Problem("contended", "The import was modified concurrently: try again")

    async def stop(self, import_id: int, staff: StaffRequest) -> Import:
        """Stop an import, if it is running. Raises `Problem`: `not_found`, `contended`, `invalid_token`."""
        for _ in range(_ATTEMPTS_MAX):
            current, revision = await self.read(import_id)
            if not current.is_running:
                return current
            stopped = _as_ended(current, ImportState.STOPPED)
            if await self._write(stopped, revision, staff):
                return stopped
        raise Problem("contended", "The import was modified concurrently: try again")

    async def remarks(self, import_id: int) -> AsyncIterator[list[Remark] | list[FieldChange]]:
        prefix = _key_prefix(_REMARKS_PREFIX, import_id)
        async for record in self._store.scan(prefix, kvstore.prefix_end(prefix)):
            yield (_decode_changes if record.key.endswith(_CHANGES_SUFFIX) else _decode_remarks)(
                zlib.decompress(record.value)
            )

    async def _write(self, new: Import, revision: int, staff: StaffRequest) -> bool:
        """Save and audit a state change requested by staff. Return False on conflict."""
        change = Change(target=f"imports/{new.id}", after={"state": new.state.value, "is_dry_run": new.is_dry_run})
        writes: list[kvstore.Operation] = [kvstore.Put(LATEST_KEY, encode(new))]
        if new.state is ImportState.RUNNING:
            writes.append(jobs.put(Service.ORDERS, IMPORT_JOB, str(new.id), is_public=self._is_public))
        return (await self._audit.commit(staff, change, [kvstore.unchanged(LATEST_KEY, revision)], writes)).succeeded

    async def _delete(self, start: bytes, end: bytes, guard: kvstore.Compare) -> None:
        """Delete a range in batches, because a large file exceeds the limit for one request."""
        while records := (await self._store.range(start, end, limit=_DELETE_BATCH_SIZE, keys_only=True)).records:
            if not (await self._store.txn([guard], [kvstore.Delete(start, end=records[-1].key + b"\0")])).succeeded:
                return

    async def run(self, job: unstable.JobRun) -> None:
        latest, revision = await self.latest()
        if latest is not None:  # delete files left by earlier imports and interrupted uploads
            await self._delete(
                _FILES_PREFIX, _key_prefix(_FILES_PREFIX, latest.id), kvstore.unchanged(LATEST_KEY, revision)
            )
        if latest is not None and str(latest.id) == job.job.subject and latest.is_running:
            if not latest.place:  # any remarks are left over from an earlier import or a dry run
                await self._delete(
                    _REMARKS_PREFIX, kvstore.prefix_end(_REMARKS_PREFIX), kvstore.unchanged(LATEST_KEY, revision)
                )
            assert latest.starter is not None, "a running import should record the request that started it"
            run = _Run(self._store, latest, revision, latest.starter)
            try:
                await run.execute(is_public=bool(job.job.arguments.get("is_public")))
            except _Stopped:
                await run.end(ImportState.STOPPED)
            except Ambiguous as ambiguous:
                await run.end(ImportState.FAILED, f"{ambiguous}: answer its questions", ambiguous.questions)
            except Problem as problem:
                if problem.code == "invalid_file":
                    await run.end(ImportState.FAILED, problem.detail)
                elif problem.code == "invalid_token":
                    await run.end(ImportState.STOPPED)
                else:
                    raise
            else:
                await run.end(ImportState.DONE)
        latest, revision = await self.latest()
        if latest is not None and latest.state is ImportState.DONE and not latest.is_dry_run:
            await self._delete(
                _FILES_PREFIX, _key_prefix(_FILES_PREFIX, latest.id + 1), kvstore.unchanged(LATEST_KEY, revision)
            )
        await job.finish()


class _Run:
    """One attempt at an import."""

    def __init__(self, store: kvstore.Client, current: Import, revision: int, staff: StaffRequest) -> None:
        self._store = store
        self._import = current
        self._revision = revision
        self._staff = staff
        self._write_lock = asyncio.Lock()

    async def execute(self, *, is_public: bool) -> None:
        """Run the import. Raises `_Stopped`, `Ambiguous`, or `Problem`: `invalid_file`, `invalid_token`."""
        await self._save_progress()
        tasks = asyncio.create_task(self._import_file(is_public)), asyncio.create_task(self._heartbeat_loop())
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            async with self._write_lock:  # cancelling mid-write would leave the revision unknown
                for task in tasks:
                    task.cancel()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        done.pop().result()

    async def end(self, state: ImportState, failure: str = "", questions: Sequence[Question] = ()) -> None:
        """Record the final state, unless staff have since changed the import."""
        ended = replace(_as_ended(self._import, state), failure=failure, questions=list(questions))
        put = kvstore.Put(LATEST_KEY, encode(ended))
        await self._store.txn([kvstore.unchanged(LATEST_KEY, self._revision)], [put])

    async def _heartbeat_loop(self) -> None:
        while True:
            await asyncio.sleep(_HEARTBEAT_INTERVAL_S)
            await self._save_progress()

    async def _import_file(self, is_public: bool) -> None:
        current = self._import
        with tempfile.TemporaryFile() as content:
            await self._copy_file(content)
            file = await open_file(content, current.currency, current.created_ms, current.answers)
        with closing(file):
            async with image_sources() as sources:
                importer = Importer(
                    self._store, sources, self._staff, current.created_ms, is_dry_run=current.is_dry_run
                )
                batches = importer.batches(file, current.place, current.report.survey, is_public=is_public)
                async with aclosing(batches):
                    async for batch in batches:
                        await self._save_remarks(batch)
                        await self._save_progress(place=batch.place, report=self._import.report.with_batch(batch))

    async def _save_remarks(self, batch: Batch) -> None:
        remaining = max(_CHANGES_KEPT_MAX - sum(self._import.report.changed_fields.values()), 0)
        for items, suffix in ((batch.remarks, b""), (batch.changes[:remaining], _CHANGES_SUFFIX)):
            for offset in range(0, len(items), _REMARKS_PER_CHUNK):
                key = b"%b%010d/%06d%b" % (_key_prefix(_REMARKS_PREFIX, self._import.id), batch.place, offset, suffix)
                await self._store.put(key, zlib.compress(encode(items[offset : offset + _REMARKS_PER_CHUNK]), 1))

    async def _copy_file(self, content: BinaryIO) -> None:
        prefix = _key_prefix(_FILES_PREFIX, self._import.id)
        async for record in self._store.scan(prefix, kvstore.prefix_end(prefix)):
            await asyncio.to_thread(content.write, zlib.decompress(record.value))

    async def _save_progress(self, **progress: Any) -> None:
        """Save progress and refresh the heartbeat, provided that the session is still valid. Raises `_Stopped`."""
        async with self._write_lock:
            if not self._import.is_running:
                raise _Stopped
            new = replace(self._import, looked_ms=now_ms(), **progress)
            compare = [*self._staff.session_guards, kvstore.unchanged(LATEST_KEY, self._revision)]
            result = await self._store.txn(compare, [kvstore.Put(LATEST_KEY, encode(new))])
            if not result.succeeded:
                raise _Stopped
            self._import, self._revision = new, result.revision


def _as_running(current: Import, staff: StaffRequest) -> Import:
    """Return a running copy. The record is unencrypted, so the IP address is kept only in the audit log."""
    starter = replace(staff, origin=replace(staff.origin, address="", user_agent=""))
    return replace(current, state=ImportState.RUNNING, user_id=staff.user_id, starter=starter, looked_ms=now_ms())


def _as_ended(current: Import, state: ImportState) -> Import:
    return replace(current, state=state, starter=None)


def _key_prefix(prefix: bytes, import_id: int) -> bytes:
    return b"%b%016d/" % (prefix, import_id)
