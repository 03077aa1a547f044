"""Serves the audit log of a service to admins. `services/shared/store/audit_log.py` writes it, and has the rules.

One index gives the candidates for a page: the one of a thing, the one of an account, or the log itself. If the query
has a period, only this part is read. Then the other conditions are checked against each entry. A page ends after
`SCANNED_MAX` candidates. It may therefore have fewer entries than were asked for, and its cursor continues after them.

A cursor is a point in time, and means the same at each service. So a client can merge their logs.

Somebody who has stolen a service's access key cannot remove an entry, but can write any bytes beside it. Such records
must not make a page fail, because that would hide the real entries.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Annotated, Any, Final

import msgspec
from aiohttp import web
from msgspec import Meta, Struct

import kvstore
from services.shared.api.endpoints import Access, Call, get
from services.shared.api.paging import Page, PageQuery, after_cursor, cursor_of, moment_of
from services.shared.http.responses import json_response
from services.shared.store.audit_log import (
    LAST_MS,
    AuditEntry,
    AuditLog,
    EntryOrigin,
    about,
    activity_of,
    after_moment,
    decode_entry,
    entries_of,
    hash_of,
    name_of,
    origins_of,
)
from services.shared.store.ids import ID_MAX, Moment, Timestamp
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import body_of, encode
from services.shared.store.sealing import Unreadable

# Candidates that are read for one page, if the index alone cannot decide.
SCANNED_MAX: Final = 500
UNREADABLE: Final = "unreadable"
_READ_AT_ONCE: Final = 100  # an entry has some kilobytes at most, so they fit into one result of the store
_RECORD_BYTES_MAX: Final = 64 * 1024  # far more than any record that a service writes here
_NAME: Final = re.compile(rb"[0-9]{16}/[0-9a-f]{16}")
_NAME_BYTES: Final = 33
_NOWHERE: Final = EntryOrigin("", "")


class AuditQuery(PageQuery, frozen=True):
    """The conditions for entries. An entry must meet all that are given."""

    user: (
        Annotated[
            int,
            Meta(
                ge=0,
                le=ID_MAX,
                description="Entries about the account of this user, or about accounts that this user has changed. "
                "0: unknown accounts. For all work of staff, use `about`.",
            ),
        ]
        | None
    ) = None
    about: (
        Annotated[
            str,
            Meta(
                max_length=200,
                pattern=r"\A[a-z-]+(/[0-9A-Za-z._-]+)+\Z",
                description="The work of staff about one thing: `products/5`, `orders/12`, the customer `users/17`. "
                "`staff/7` finds the work of one member of staff.",
                examples=["products/5"],
            ),
        ]
        | None
    ) = None
    action: Annotated[str, Meta(max_length=64, pattern=r"\A[a-z_]+\Z", examples=["put_product"])] | None = None
    since: (
        Annotated[Moment, Meta(description="Entries from this moment on. Send the + of an offset as %2B.")] | None
    ) = None
    until: Annotated[Moment, Meta(description="Entries before this moment.")] | None = None

    @property
    def customers(self) -> set[int]:
        """The users whom the query names."""
        kind, _, name = (self.about or "").partition("/")
        named = int(name) if kind == "users" and name.isdecimal() else 0
        return {user_id for user_id in (self.user, named) if user_id}

    def matches(self, entry: AuditEntry) -> bool:
        """Return whether an entry of the index meets the conditions that the index does not decide."""
        return self.action in (None, entry.action) and self.user in (None, entry.actor, entry.subject)


class AuditEntryBody(Struct, frozen=True):
    """One entry. `actor` is null if nobody was signed in, `subject` is null if there was no such account. For the work
    of staff, `target` is the thing in question, and `before` and `after` have the fields that changed. After an
    erasure, `address` and `user_agent` are empty. If an entry cannot be read, its action is `unreadable`. With `cursor`
    as `starting_after`, the list continues after this entry, at any service."""

    id: str
    at: Timestamp
    action: str
    actor: int | None
    subject: int | None
    address: str
    user_agent: str
    request_id: str
    details: dict[str, str]
    target: str
    before: dict[str, Any]
    after: dict[str, Any]
    cursor: str


class AuditPages:
    """Reads the audit log of a service, and erases the personal data beside it."""

    def __init__(self, store: kvstore.Client, service: Service) -> None:
        self._store = store
        self._service = service
        self._personal = personal_data(store, service)

    async def page(self, query: AuditQuery) -> Page[AuditEntryBody]:
        """Return a page of the entries that meet the query, the newest first. Raises `Problem` `invalid_parameter`."""
        index, decides_all = self._index_of(query)
        start, end = _bounds(index, query)
        if start >= end:
            return Page([], False, None)
        scan_limit = query.limit if decides_all else SCANNED_MAX
        found = await self._store.range(start, end, limit=scan_limit, keys_only=True)
        names = [record.key[len(index) :] for record in found.records]
        chosen: list[AuditEntry] = []
        looked_at = 0
        while looked_at < len(names) and len(chosen) < query.limit:
            for entry in await self.entries(names[looked_at : looked_at + _READ_AT_ONCE]):
                if len(chosen) == query.limit:
                    break
                looked_at += 1
                if entry is not None and query.matches(entry):
                    chosen.append(entry)
        more = found.more or looked_at < len(names)
        cursor = cursor_of(names[looked_at - 1][:_NAME_BYTES]) if more else None
        bodies = [
            body_of(AuditEntryBody, entry, cursor=cursor_of(name_of(entry)), **msgspec.structs.asdict(origin))
            for entry, origin in zip(chosen, await self._origins(chosen), strict=True)
        ]
        return Page(bodies, more, cursor)

    async def entries(self, names: Sequence[bytes]) -> list[AuditEntry | None]:
        """Return the entry of each name (`name_of`), or None if there is none. Takes at most a hundred names."""
        prefix = entries_of(self._service)
        found = await self._store.get_many(prefix + name for name in names if _NAME.fullmatch(name))
        values = {record.key[len(prefix) :]: record.value for record in found if record is not None}
        return [_entry_of(name, values[name]) if name in values else None for name in names]

    async def forget_origins(self, user_id: int) -> None:
        """Delete the IP addresses and user agents of a user, also from their work as staff. Entries about what
        others did to the account keep theirs. May run twice. Raises `KvError`."""
        origins = origins_of(self._service)
        for index in (activity_of(self._service, user_id), about(self._service, f"staff/{user_id}")):
            start, end = index, kvstore.prefix_end(index)
            while records := (await self._store.range(start, end, keys_only=True, limit=_READ_AT_ONCE)).records:
                entries = await self.entries([record.key[len(index) :] for record in records])
                own = [entry for entry in entries if entry is not None and (entry.actor or entry.subject) == user_id]
                await self._store.txn(success=[kvstore.Delete(origins + name_of(entry)) for entry in own])
                start = kvstore.key_after(records[-1].key)

    async def _origins(self, entries: Sequence[AuditEntry]) -> list[EntryOrigin]:
        """Return where each entry came from. That is blank if the record was deleted or replaced."""
        found = await self._store.get_many(origins_of(self._service) + name_of(entry) for entry in entries)
        values = {
            name_of(entry): record.value
            for entry, record in zip(entries, found, strict=True)
            if record and len(record.value) <= _RECORD_BYTES_MAX and hash_of(record.value) == entry.origin_hash
        }
        origins = dict(zip(values, await self._decoded(list(values.values())), strict=True))
        return [origins.get(name_of(entry), _NOWHERE) for entry in entries]

    async def _decoded(self, values: Sequence[bytes]) -> list[EntryOrigin]:
        try:
            return await self._personal.decode_all(EntryOrigin, values)
        except (Unreadable, msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            if len(values) == 1:
                return [_NOWHERE]
            return [origin for value in values for origin in await self._decoded([value])]

    def _index_of(self, query: AuditQuery) -> tuple[bytes, bool]:
        """Return the index for a query, and whether all its entries meet the query."""
        if query.about is not None:
            return about(self._service, query.about), query.user is None and query.action is None
        index = entries_of(self._service) if query.user is None else activity_of(self._service, query.user)
        return index, query.action is None


class AuditEndpoints:
    def __init__(self, store: kvstore.Client, service: Service, audit: AuditLog) -> None:
        self._log = AuditPages(store, service)
        self._audit = audit

    @get("/v1/audit", {200: Page[AuditEntryBody]}, access=Access.ADMIN)
    async def read_audit(self, call: Call, query: AuditQuery) -> web.Response:
        """Read the audit log

        It has what was done at this service, newest first. Entries are kept for 180 days. A page may have fewer entries
        than `limit`, or none, though more follow. Continue while there is a `next_cursor`.
        """
        page = await self._log.page(query)
        shown = {entry.subject for entry in page.data if entry.subject is not None}
        await self._audit.record_view(call.staff, *sorted(query.customers | shown))
        return json_response(encode(page))


def _entry_of(name: bytes, value: bytes) -> AuditEntry | None:
    """Return the entry in a record. If it cannot be read, return one that says so. Return None if the name has a time
    that no clock shows."""
    try:
        if len(value) <= _RECORD_BYTES_MAX and name_of(entry := decode_entry(value)) == name:
            return entry
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        pass
    inverted, entry_id = name.decode().split("/")
    at_ms = ID_MAX - int(inverted)
    return AuditEntry(entry_id, at_ms, UNREADABLE, 0, 0, "") if 0 <= at_ms <= LAST_MS else None


def _bounds(index: bytes, query: AuditQuery) -> tuple[bytes, bytes]:
    """Return the part of the index that the page may read."""
    since_ms, until_ms = moment_of("since", query.since), moment_of("until", query.until)
    start = index + (b"0" if until_ms is None else after_moment(until_ms))
    end = kvstore.prefix_end(index) if since_ms is None else index + after_moment(since_ms)
    after = after_cursor(query.starting_after)
    # No entry has a longer name. So all longer keys with this beginning are skipped, and a cursor stays short.
    following = kvstore.prefix_end(index + after[:_NAME_BYTES]) if len(after) > _NAME_BYTES else index + after
    return max(start, following), end
