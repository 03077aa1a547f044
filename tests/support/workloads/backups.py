"""A workload that takes in-memory backups with the real backup client while the other workloads run.

It also modifies a few keys of its own, so that every backup contains records whose full history is known. Each backup
is compared with a replica's digest, and the last few also with a final scan, unless their revision has been compacted.
"""

from __future__ import annotations

import asyncio
import io
import itertools
from collections.abc import Callable, Sequence
from random import Random
from typing import Any, cast

from msgspec.structs import replace

from kvstore import Client, Delete, OutcomeUnknown, Put, Record, Refused, TxnResult, Unavailable
from kvstore.backup.take import back_up
from kvstore.protocol.digests import PagedHash
from kvstore.protocol.errors import KvError
from kvstore.protocol.indexes import ROOT as INDEX_ROOT
from kvstore.protocol.model import ExportPage, Operation, key_after
from tests.support.checkers.backups import (
    Backup,
    Change,
    TakeBackup,
    check_changes,
    check_digest,
    check_failed,
    check_same,
    read_verified,
)
from tests.support.checkers.history import History
from tests.support.checkers.revisions import check_revisions
from tests.support.checkers.verdict import Inconsistent
from tests.support.workloads.base import BackupReader, retry, run_step_or_burst, try_call

KEY_COUNT = 12
# The fraction of steps that take a backup. It is small because each backup reads the whole store.
BACKUP_PROBABILITY = 0.05
# Small enough that most backups span several pages, between which history may be compacted.
PAGE_SIZES = (30, 100, 1000)
# Slow writers widen the window for changes between pages.
PAGE_DELAYS_S = (0.0, 0.0, 0.1)
RETAINED_BACKUPS_MAX = 2


class _SmallPageClient:
    def __init__(self, kv: Client, page_records: int) -> None:
        self._kv = kv
        self._page_records = page_records

    def __getattr__(self, name: str) -> Any:
        return getattr(self._kv, name)

    async def export(self, export: int = 0, page: int = 0, *, address: str) -> ExportPage:
        return await self._kv.export(export, page, limit=self._page_records, address=address)


class BackupWorkload:
    name = "backups"

    def __init__(
        self, history: History, *, timeout_s: float, readers: Sequence[BackupReader] = (), prefix: bytes = b"backups/"
    ) -> None:
        """Create the workload. Each backup is also recorded as a read in the histories of `readers`."""
        self.history = history.part(self.name)
        self._timeout_s = timeout_s
        self._readers = readers
        self._keys = [prefix + b"%d" % number for number in range(KEY_COUNT)]
        self._numbers = itertools.count(1)
        self._is_busy = False
        self._recent_backups: list[Backup] = []
        self._violation: Inconsistent | None = None

    async def set_up(self, kv: Client) -> None:
        """Do nothing, because the keys start out absent."""

    async def step(self, kv: Client, worker: int, rng: Random) -> None:
        if rng.random() < BACKUP_PROBABILITY and not self._is_busy:
            self._is_busy = True
            try:
                await self._take_backup(kv, worker, rng)
            except Inconsistent as violation:
                self._violation = self._violation or violation
            finally:
                self._is_busy = False
        else:
            await run_step_or_burst(lambda: self._change(kv, worker, rng), rng)

    async def _take_backup(self, kv: Client, worker: int, rng: Random) -> None:
        file = io.BytesIO()
        entry = self.history.begin(worker, TakeBackup(next(self._numbers)))
        readings = [reader.start_backup_read(worker) for reader in self._readers]
        client = cast(Client, _SmallPageClient(kv, rng.choice(PAGE_SIZES)))
        delay_s = rng.choice(PAGE_DELAYS_S)

        async def write(work: Callable[[Sequence[Record]], None], records: Sequence[Record]) -> None:
            work(records)
            if delay_s:
                await asyncio.sleep(delay_s)

        try:
            # Use a fixed timestamp to keep the run deterministic.
            summary = await back_up(client, file, "simulated", wall_ms=lambda: 0, in_thread=write)
        except (Refused, Unavailable, OutcomeUnknown) as error:
            for open_entry in (entry, *(reading for reading, _ in readings)):
                open_entry.failed(error.code)
            check_failed(file.getvalue())
            return
        backup = read_verified(file.getvalue(), summary.revision, summary.digest)
        for reading, build_result in readings:
            reading.ok(build_result(backup.records), revision=backup.revision)
        entry.ok(f"{len(backup.records)} records", revision=backup.revision)
        self._recent_backups = [*self._recent_backups, backup][-RETAINED_BACKUPS_MAX:]
        check_changes(backup, self._keys, [entry for entry in self.history.entries if _is_change(entry.operation)])
        await self._compare(kv, backup, rng)

    async def _compare(self, kv: Client, backup: Backup, rng: Random) -> None:
        """Compare the backup with a random replica's digest at the same revision, if available."""
        hasher = PagedHash()
        start = b""
        address = ""
        try:
            members = (await kv.status()).members
            if not members:
                return  # a node that was restarted at the start of its join knows none yet
            address = rng.choice(members).client_address
            while backup.revision:
                page = await kv.digest(start, revision=backup.revision, address=address, timeout=self._timeout_s)
                hasher.add_page(page.digest, page.count)
                if not page.last:
                    break
                start = key_after(page.last)
        except KvError:
            return  # compacted, not reachable, or too far behind
        check_digest(backup, hasher.digest(), address)

    async def _change(self, kv: Client, worker: int, rng: Random) -> None:
        writes: dict[bytes, bytes | None] = {}
        for key in rng.sample(self._keys, rng.randint(1, 4)):
            writes[key] = None if rng.random() < 0.2 else b"%d" % next(self._numbers)
        operations: list[Operation] = [
            Delete(key) if value is None else Put(key, value) for key, value in writes.items()
        ]
        entry = self.history.begin(worker, Change(writes))
        result = await try_call(entry, kv.txn(success=operations, timeout=self._timeout_s))
        if isinstance(result, TxnResult):
            changed = any(getattr(part, "deleted", 1) for part in result.results)
            entry.ok(revision=result.revision, changed=changed)

    async def finish(self, kv: Client) -> None:
        for backup in self._recent_backups:

            async def scan(backup: Backup = backup) -> list[Record]:
                return [record async for record in kv.scan(prefix=b"", revision=backup.revision)]

            try:
                records = await retry(scan) if backup.revision else []
                # A scan skips the records of indexes, which only the digest covers.
                visible = tuple(record for record in backup.records if not record.key.startswith(INDEX_ROOT))
                check_same(replace(backup, records=visible), records, "a scan")
            except Refused:
                continue  # the history has been compacted
            except Inconsistent as violation:
                self._violation = self._violation or violation

    def check(self) -> None:
        if self._violation is not None:
            raise self._violation
        check_revisions(self.history.root.entries)


def _is_change(operation: object) -> bool:
    return isinstance(operation, Change)
