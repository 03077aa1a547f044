"""A list of erasures kept outside the store, so that restoring an old backup cannot undo them.

Each machine that runs the user service keeps the list in a file. It contains the ids of erased users, of erased guests'
orders, and of orders whose contact details were erased (`services/orders/privacy/erasure_reports.py`), plus the times
at which order emails were corrected. A process appends its own erasures before responding, and copies the rest from the
store every `SYNC_INTERVAL_S`.

A restore locks the customer keys (`services/shared/store/personal_data.py`). The first process with a list then revokes
all sessions, repeats the listed erasures and unlocks the keys. If the file is missing, the list may be on another
machine, so the keys stay locked and the log explains what to do.

That first process's list may be out of date, so every process periodically checks its own list against the store and
repeats any missing erasures.

A rollback of the whole machine undoes the file too. Its erasures are then taken from the backups (`report_undone`).
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

import msgspec
import structlog
from msgspec import Struct

import kvstore
from kvstore.unstable import make_private_directory, private_opener, sync_file
from services.contracts.events import ContactCorrected
from services.shared.problems import Problem
from services.shared.store.ids import Id
from services.shared.store.owners import Service
from services.shared.store.personal_data import PersonalData, personal_data
from services.users.authentication.sessions import Sessions
from services.users.erasure.erasure import Erasure
from services.users.records import CORRECTED_CONTACTS, ERASED_CONTACTS, ERASED_ORDERS, UNDONE_ERASURES

ERASED_USERS: Final = b"users/erased-user/"
SYNC_INTERVAL_S: Final = 30.0  # reading 100,000 ids takes a node 0.1 s
_POLL_INTERVAL_S: Final = 3.0  # bounds the time until a restore is noticed
_UNLOCK_INTERVAL_S: Final = 24 * 3600.0

log = structlog.get_logger("services.users")


class _Line(Struct, frozen=True, omit_defaults=True):
    """A line of the file.

    Lines truncated by a crash are ignored. Invalid ids are ignored too, because the order service would reject their
    events and so block all later ones.
    """

    erased: Id | None = None
    erased_order: Id | None = None
    erased_contact: Id | None = None
    corrected: ContactCorrected | None = None


def _sort_key(line: _Line) -> tuple[int, int, int]:
    return line.erased_contact or 0, line.erased_order or 0, line.erased or 0


def _read_list(path: Path) -> set[_Line] | None:
    try:
        return _parse_lines(path.read_bytes().splitlines())
    except FileNotFoundError:
        return None


def _parse_lines(lines: Iterable[bytes]) -> set[_Line]:
    entries = set()
    for line in lines:
        try:
            entries.add(msgspec.json.decode(line, type=_Line))
        except msgspec.DecodeError:
            continue
    return entries - {_Line()}


async def _read_store_entries(store: kvstore.Client) -> set[_Line]:
    async def read_ids(prefix: bytes) -> list[int]:
        return [int(record.key.removeprefix(prefix)) async for record in store.scan(prefix=prefix, keys_only=True)]

    entries = {_Line(erased=user_id) for user_id in await read_ids(ERASED_USERS)}
    entries |= {_Line(erased_order=order_id) for order_id in await read_ids(ERASED_ORDERS)}
    entries |= {_Line(erased_contact=order_id) for order_id in await read_ids(ERASED_CONTACTS)}
    async for record in store.scan(prefix=CORRECTED_CONTACTS):
        entries.add(_Line(corrected=ContactCorrected(*map(int, record.key.split(b"/")[-2:]))))
    return entries


async def report_undone(later: kvstore.Client, store: kvstore.Client) -> None:
    """Have the next sync repeat the erasures that only a later state of the store contains. Raises `KvError`."""
    for line in await _read_store_entries(later) - await _read_store_entries(store):
        await store.put(UNDONE_ERASURES + msgspec.json.encode(line), b"")


async def count_accounts_erased_again(store: kvstore.Client, path: Path) -> int:
    """Return how many accounts in the list at `path` had not been erased yet in the restored backup."""
    user_ids = {line.erased for line in await asyncio.to_thread(_read_list, path) or () if line.erased is not None}
    present = await store.range(ERASED_USERS)  # only for its revision
    async for record in store.scan(prefix=ERASED_USERS, keys_only=True):
        if present.is_from_backup(record):
            user_ids.discard(int(record.key.removeprefix(ERASED_USERS)))
    return len(user_ids)


class ErasedList:
    def __init__(self, store: kvstore.Client, erasure: Erasure, sessions: Sessions, path: Path) -> None:
        self._store = store
        self._erasure = erasure
        self._sessions = sessions
        self._path = path.absolute()  # so that logged paths are unambiguous
        self._unlock_at_s = time.monotonic() + _UNLOCK_INTERVAL_S

    async def run(self) -> None:
        """Keep the list in sync with the store until cancelled."""
        while True:
            try:
                await self.sync()
            except (kvstore.KvError, Problem, OSError) as error:
                log.warning(
                    "cannot update the list of erased accounts; will retry", path=str(self._path), error=str(error)
                )
            await self._wait_for_next_sync()

    async def _wait_for_next_sync(self) -> None:
        """Sleep for `SYNC_INTERVAL_S`, waking early if a restore is detected."""
        deadline_s = time.monotonic() + SYNC_INTERVAL_S
        was_unlocked = not personal_data(self._store, Service.USERS).are_locked
        while time.monotonic() < deadline_s:
            await asyncio.sleep(_POLL_INTERVAL_S)
            with contextlib.suppress(kvstore.KvError):
                await personal_data(self._store, Service.USERS).poll()
                if personal_data(self._store, Service.USERS).are_locked and (was_unlocked or self._path.exists()):
                    return

    async def sync(self) -> None:
        """Repeat erasures undone by a restore, and append new ones to the file."""
        codec = personal_data(self._store, Service.USERS)
        await codec.poll()
        was_restored = codec.are_locked
        if was_restored:
            await self._sessions.end_all_after_restore()
        else:
            await self._sessions.end_all_after_rollback()
        file_entries = await asyncio.to_thread(_read_list, self._path)
        if file_entries is None and was_restored:
            log.error(
                "the store was restored from a backup and customers are locked out: copy the list of erased accounts "
                "from another machine that runs the user service, or create an empty file if there is none",
                path=str(self._path),
            )
            return
        reports = [record async for record in self._store.scan(prefix=UNDONE_ERASURES)]
        reported_entries = _parse_lines(record.key.removeprefix(UNDONE_ERASURES) for record in reports)
        store_entries = await _read_store_entries(self._store)
        undone_entries = sorted(((file_entries or set()) | reported_entries) - store_entries, key=_sort_key)
        unlocked_codec = PersonalData(self._store, Service.USERS, ignores_lock=True)
        for line in undone_entries:
            if line.erased is not None:
                await self._erasure.erase_again(line.erased, unlocked_codec)
            if line.erased_order is not None:
                await self._erasure.erase_guest_again(line.erased_order)
            if line.erased_contact is not None:
                await self._erasure.record_contact_changes([line.erased_contact])
            if line.corrected is not None:
                await self._erasure.record_contact_changes([], [line.corrected])
        for record in reports:
            await self._store.delete(record.key)
        if undone_entries:
            log.warning("reapplied erasures after a restore", erasures=len(undone_entries))
        if was_restored or (not codec.are_locked and time.monotonic() > self._unlock_at_s):
            await codec.unlock()
            self._unlock_at_s = time.monotonic() + _UNLOCK_INTERVAL_S
        new_entries = (store_entries | reported_entries) - (file_entries or set())
        if new_entries or file_entries is None:
            await asyncio.to_thread(self._append, sorted(new_entries, key=_sort_key))

    async def add(
        self,
        *,
        users: Sequence[int] = (),
        orders: Sequence[int] = (),
        contacts: Sequence[int] = (),
        corrections: Sequence[ContactCorrected] = (),
    ) -> None:
        """Append erasures that are already committed to the store. If this fails, the next sync adds them.

        A missing file is not created, because after a restore it would be mistaken for the complete list.
        """
        lines = [_Line(erased=user_id) for user_id in users]
        lines += [_Line(erased_order=order_id) for order_id in orders]
        lines += [_Line(erased_contact=order_id) for order_id in contacts]
        lines += [_Line(corrected=correction) for correction in corrections]
        try:
            if self._path.exists():
                await asyncio.to_thread(self._append, lines)
        except OSError as error:
            log.warning("cannot update the list of erased accounts; will retry", path=str(self._path), error=str(error))

    def _append(self, lines: list[_Line]) -> None:
        make_private_directory(self._path.parent)
        with open(self._path, "ab", opener=private_opener) as file:
            # Start with a newline, in case an interrupted write left a partial line.
            file.write(b"".join(b"\n" + msgspec.json.encode(line) for line in lines) + b"\n")
            file.flush()
            sync_file(file.fileno())
