"""Finds accounts by name or by part of an email address, for staff.

Each process keeps one line of text for each account in memory (`services/shared/search_terms.py`). Nothing is stored,
so an account's data stays encrypted with its own key only, and accounts from any release are found.

1. A process loads all accounts a minute after it starts, or for an earlier search. It then follows the event log.
2. Each search first catches up, so it sees all earlier changes. If that takes too long, it fails instead of omitting
   accounts.
3. A process also catches up every `CACHE_TTL_S`, so that erased data disappears from memory.
4. If events were lost, as after a restore, all accounts are loaded again.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final, NamedTuple

import structlog

import kvstore
from services.contracts import events
from services.shared.api.paging import Page, PageQuery, encode_cursor, key_after_cursor
from services.shared.auth.tokens import Role
from services.shared.events.envelope import UNREADABLE_TYPE
from services.shared.metering import unpaused
from services.shared.problems import Problem
from services.shared.search_terms import Terms, person_line
from services.shared.serving.background import keep_index_current
from services.shared.store.owners import Service
from services.shared.store.personal_data import CACHE_TTL_S, personal_data
from services.shared.store.sealing import DECODE_ERRORS
from services.users.records import EVENTS, NEWEST_USERS, User, newest_key, user_id_from_index, user_key

_CHANGES: Final = (events.ACCOUNT_CREATED, events.ACCOUNT_UPDATED, events.ROLE_CHANGED, events.ACCOUNT_ERASED)
_ACCOUNTS_PER_READ: Final = 250  # about 10 ms of CPU time, for which other requests wait
_LINES_PER_SLICE: Final = 2000  # at most a few milliseconds of matching before other requests run
_CATCH_UP_S: Final = 3.0  # shorter than the storefront's request timeout

log = structlog.get_logger("services.users")


class _Entry(NamedTuple):
    role: Role
    line: bytes


class Directory:
    """One instance per process."""

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._lock = asyncio.Lock()
        self._entries: dict[int, _Entry] = {}
        self._last_event: str | None = None  # None if all accounts must be loaded
        self._next_key = b""  # where that load continues, or empty once it is complete

    async def run(self) -> None:
        await keep_index_current(self._step, CACHE_TTL_S)

    async def find(self, text: str, role: Role | None, query: PageQuery) -> Page[int]:
        """Return the ids of matching accounts, newest first.

        Raises `Problem`: `invalid_parameter`, or `store_unavailable` while accounts are still being loaded.
        """
        start = NEWEST_USERS + key_after_cursor(query.starting_after)
        deadline = time.monotonic() + _CATCH_UP_S
        while not await self._step():
            if time.monotonic() > deadline:
                raise Problem("store_unavailable", "The customer search is starting. Try again in a minute")
        terms = Terms(text)
        matches: list[int] = []
        entries = self._entries.copy()  # the directory may change while this search yields
        ids = sorted(entries, reverse=True)
        for offset in range(0, len(ids), _LINES_PER_SLICE):
            candidates = ids[offset : offset + _LINES_PER_SLICE]
            lines = b"".join([entries[user_id].line for user_id in candidates])
            for user_id in (candidates[number] for number in terms.matching_lines(lines)):
                if role in (None, entries[user_id].role) and newest_key(user_id) >= start:
                    matches.append(user_id)
            if len(matches) > query.limit:
                page = matches[: query.limit]
                return Page(page, True, encode_cursor(newest_key(page[-1]).removeprefix(NEWEST_USERS)))
            await asyncio.sleep(0)
        return Page(matches, False, None)

    async def _step(self) -> bool:
        """Load one batch of accounts or of changes, and return whether the directory is now current."""
        async with unpaused(), self._lock:
            if self._last_event is None:
                last = EVENTS.last_event((await self._store.txn(success=[EVENTS.newest])).ranges[0])
                self._entries = {}
                self._last_event = last.id if last else ""
                self._next_key = NEWEST_USERS
            if not self._next_key:
                return await self._load_changes(self._last_event)
            end = kvstore.prefix_end(NEWEST_USERS)
            page = await self._store.range(self._next_key, end, limit=_ACCOUNTS_PER_READ, keys_only=True)
            await self._load([user_id_from_index(record.key) for record in page.records])
            self._next_key = kvstore.key_after(page.records[-1].key) if page.more else b""
            return False

    async def _load_changes(self, last_event: str) -> bool:
        try:
            batch = await EVENTS.resume(self._store, last_event, _ACCOUNTS_PER_READ, _CHANGES)
        except Problem as problem:
            log.info("reloading the customer search, because events were lost", code=problem.code)
            batch = None
        if batch is None or any(event.type == UNREADABLE_TYPE for event in batch.events):
            self._last_event = None
            return False
        await self._load([event.data["user_id"] for event in batch.events])
        self._last_event = batch.last.id if batch.last else last_event
        return not batch.has_more

    async def _load(self, ids: list[int]) -> None:
        users = await load_users(self._store, ids)
        for user_id in ids:
            self._entries.pop(user_id, None)
        for user in users:
            self._entries[user.id] = _Entry(user.role, f"{person_line(user.name, user.email)}\n".encode())


async def load_users(store: kvstore.Client, ids: list[int]) -> list[User]:
    """Load accounts by id, skipping erased and damaged ones."""
    values = [record.value for record in await store.get_many(map(user_key, ids)) if record is not None]
    try:
        users = await personal_data(store, Service.USERS).decode_all(User, values)
    except DECODE_ERRORS:
        if half := len(ids) // 2:
            return await load_users(store, ids[:half]) + await load_users(store, ids[half:])
        log.error("skipping a damaged record", record=user_key(ids[0]).decode())
        return []
    return [user for user in users if user.email]
