"""The admin API for reading a service's audit log, which `services/shared/store/audit_log.py` writes.

A query scans one index (by resource, by account, or the log itself) over the requested period, and applies its
remaining filters to each entry. A page may be short, because at most `SCANNED_MAX` candidates are examined.

Cursors are time-based and valid across services, so a client can merge their logs.

An attacker with a service's access key cannot delete entries, but can add arbitrary records. These must not cause a
request to fail, because that would hide the real entries.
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
from services.shared.api.paging import Page, PageQuery, encode_cursor, key_after_cursor, parse_time_parameter
from services.shared.http.responses import json_response
from services.shared.store.audit_log import (
    TIMESTAMP_MAX_MS,
    AuditEntry,
    AuditLog,
    EntryOrigin,
    account_index,
    decode_entry,
    entries_prefix,
    entry_name,
    hash_origin,
    origins_prefix,
    resource_index,
    time_boundary,
)
from services.shared.store.ids import ID_MAX, Timestamp, TimestampInput
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import body_of, encode
from services.shared.store.sealing import DecryptionError

# Candidates examined per page when the index does not cover all filters.
SCANNED_MAX: Final = 500
UNREADABLE_ACTION: Final = "unreadable"
_BATCH_SIZE: Final = 100  # entries are at most a few kilobytes, so a batch fits in one store response
_RECORD_BYTES_MAX: Final = 64 * 1024  # far more than any record that a service writes here
_NAME_PATTERN: Final = re.compile(rb"[0-9]{16}/[0-9a-f]{16}")
_NAME_BYTES: Final = 33
_UNKNOWN_ORIGIN: Final = EntryOrigin("", "")


class AuditQuery(PageQuery, frozen=True):
    """Audit log filters. An entry must match all of them."""

    user: (
        Annotated[
            int,
            Meta(
                ge=0,
                le=ID_MAX,
                description="Entries about this user's account, or about accounts that this user changed. Use 0 for "
                "unknown accounts. For other staff activity, use `about`.",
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
                description="Staff activity on one resource, such as `products/5`, `orders/12` or `users/17`. "
                "`staff/7` selects everything done by that staff member.",
                examples=["products/5"],
            ),
        ]
        | None
    ) = None
    action: Annotated[str, Meta(max_length=64, pattern=r"\A[a-z_]+\Z", examples=["put_product"])] | None = None
    since: (
        Annotated[TimestampInput, Meta(description="Entries at or after this time. Encode + in an offset as %2B.")]
        | None
    ) = None
    until: Annotated[TimestampInput, Meta(description="Entries before this time.")] | None = None

    @property
    def customers(self) -> set[int]:
        """The ids of the users that the query refers to."""
        kind, _, name = (self.about or "").partition("/")
        about_id = int(name) if kind == "users" and name.isdecimal() else 0
        return {user_id for user_id in (self.user, about_id) if user_id}

    def matches(self, entry: AuditEntry) -> bool:
        return self.action in (None, entry.action) and self.user in (None, entry.actor, entry.subject)


class AuditEntryBody(Struct, frozen=True):
    """An audit log entry.

    `actor` is null for anonymous requests, and `subject` is null if the account did not exist. For staff actions,
    `target` is the affected resource, and `before` and `after` contain the changed fields. `address` and `user_agent`
    are empty after an erasure. A damaged entry has the action `unreadable`. Pass `cursor` as `starting_after` to any
    service to continue after this entry.
    """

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


class AuditReader:
    def __init__(self, store: kvstore.Client, service: Service) -> None:
        self._store = store
        self._service = service
        self._personal_data = personal_data(store, service)

    async def page(self, query: AuditQuery) -> Page[AuditEntryBody]:
        """Return a page of matching entries, newest first. Raises `Problem` `invalid_parameter`."""
        index, is_exact = self._choose_index(query)
        start, end = _bounds(index, query)
        if start >= end:
            return Page([], False, None)
        scan_limit = query.limit if is_exact else SCANNED_MAX
        result = await self._store.range(start, end, limit=scan_limit, keys_only=True)
        names = [record.key[len(index) :] for record in result.records]
        matches: list[AuditEntry] = []
        scanned = 0
        while scanned < len(names) and len(matches) < query.limit:
            for entry in await self.entries(names[scanned : scanned + _BATCH_SIZE]):
                if len(matches) == query.limit:
                    break
                scanned += 1
                if entry is not None and query.matches(entry):
                    matches.append(entry)
        has_more = result.more or scanned < len(names)
        cursor = encode_cursor(names[scanned - 1][:_NAME_BYTES]) if has_more else None
        bodies = [
            body_of(AuditEntryBody, entry, cursor=encode_cursor(entry_name(entry)), **msgspec.structs.asdict(origin))
            for entry, origin in zip(matches, await self._origins(matches), strict=True)
        ]
        return Page(bodies, has_more, cursor)

    async def entries(self, names: Sequence[bytes]) -> list[AuditEntry | None]:
        """Fetch up to 100 entries by name, with None for each missing entry."""
        prefix = entries_prefix(self._service)
        records = await self._store.get_many(prefix + name for name in names if _NAME_PATTERN.fullmatch(name))
        values = {record.key[len(prefix) :]: record.value for record in records if record is not None}
        return [_parse_entry(name, values[name]) if name in values else None for name in names]

    async def erase_origins(self, user_id: int) -> None:
        """Delete a user's IP addresses and user agents, including those of their staff actions.

        Origins of other people's actions on the account are kept. Idempotent. Raises `KvError`.
        """
        origins = origins_prefix(self._service)
        for index in (account_index(self._service, user_id), resource_index(self._service, f"staff/{user_id}")):
            start, end = index, kvstore.prefix_end(index)
            while records := (await self._store.range(start, end, keys_only=True, limit=_BATCH_SIZE)).records:
                entries = await self.entries([record.key[len(index) :] for record in records])
                own_entries = [
                    entry for entry in entries if entry is not None and (entry.actor or entry.subject) == user_id
                ]
                await self._store.txn(success=[kvstore.Delete(origins + entry_name(entry)) for entry in own_entries])
                start = kvstore.key_after(records[-1].key)

    async def _origins(self, entries: Sequence[AuditEntry]) -> list[EntryOrigin]:
        """Return each entry's origin, which is blank if its record was deleted or replaced."""
        records = await self._store.get_many(origins_prefix(self._service) + entry_name(entry) for entry in entries)
        values = {
            entry_name(entry): record.value
            for entry, record in zip(entries, records, strict=True)
            if record and len(record.value) <= _RECORD_BYTES_MAX and hash_origin(record.value) == entry.origin_hash
        }
        origins = dict(zip(values, await self._decode_origins(list(values.values())), strict=True))
        return [origins.get(entry_name(entry), _UNKNOWN_ORIGIN) for entry in entries]

    async def _decode_origins(self, values: Sequence[bytes]) -> list[EntryOrigin]:
        try:
            return await self._personal_data.decode_all(EntryOrigin, values)
        except (DecryptionError, msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            if len(values) == 1:
                return [_UNKNOWN_ORIGIN]
            return [origin for value in values for origin in await self._decode_origins([value])]

    def _choose_index(self, query: AuditQuery) -> tuple[bytes, bool]:
        """Return the index prefix for a query, and whether every entry in that index matches."""
        if query.about is not None:
            return resource_index(self._service, query.about), query.user is None and query.action is None
        index = entries_prefix(self._service) if query.user is None else account_index(self._service, query.user)
        return index, query.action is None


class AuditEndpoints:
    def __init__(self, store: kvstore.Client, service: Service, audit: AuditLog) -> None:
        self._reader = AuditReader(store, service)
        self._audit = audit

    @get("/v1/audit", {200: Page[AuditEntryBody]}, access=Access.ADMIN)
    async def read_audit(self, call: Call, query: AuditQuery) -> web.Response:
        """Read the audit log

        Lists actions in this service, newest first. Entries are kept for 180 days. A page may be short or even empty,
        so continue until `next_cursor` is null.
        """
        page = await self._reader.page(query)
        subjects = {entry.subject for entry in page.data if entry.subject is not None}
        await self._audit.record_view(call.staff, *sorted(query.customers | subjects))
        return json_response(encode(page))


def _parse_entry(name: bytes, value: bytes) -> AuditEntry | None:
    """Decode an entry. If it is damaged, return a placeholder, or None if its timestamp is out of range."""
    try:
        if len(value) <= _RECORD_BYTES_MAX and entry_name(entry := decode_entry(value)) == name:
            return entry
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        pass
    inverted_time, entry_id = name.decode().split("/")
    at_ms = ID_MAX - int(inverted_time)
    return AuditEntry(entry_id, at_ms, UNREADABLE_ACTION, 0, 0, "") if 0 <= at_ms <= TIMESTAMP_MAX_MS else None


def _bounds(index: bytes, query: AuditQuery) -> tuple[bytes, bytes]:
    since_ms = parse_time_parameter("since", query.since)
    until_ms = parse_time_parameter("until", query.until)
    start = index + (b"0" if until_ms is None else time_boundary(until_ms))
    end = kvstore.prefix_end(index) if since_ms is None else index + time_boundary(since_ms)
    after = key_after_cursor(query.starting_after)
    # A key longer than an entry's name cannot be an entry, so skip all keys that extend the cursor. Cursors therefore
    # never need to be longer than a name.
    resume_key = kvstore.prefix_end(index + after[:_NAME_BYTES]) if len(after) > _NAME_BYTES else index + after
    return max(start, resume_key), end
