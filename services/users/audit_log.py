"""Reads the audit log: all of it for admins, and the events of one account for its owner.

`services/shared/store/audit_log.py` writes the log, and has the rules. `Action` has the events of accounts. The work of
staff is named after the endpoint, as the API document names it: `refund_order`.

One index gives the candidates for a page: the one of a thing, the one of an account, or the log itself. If the query
has a period, only this part is read. Then the other conditions are checked against each entry. A page ends after
`SCANNED_MAX` candidates. So it may have fewer entries than were asked for, and its cursor continues after them.

Attempts that a throttle refused have no entries. Otherwise an attacker could make the service write without limit.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Any, Final

from msgspec import Meta, Struct

import kvstore
from services.shared.store.audit_log import (
    AuditEntry,
    Origin,
    about,
    activity_of,
    after_moment,
    entries_of,
    outline_entry,
)
from services.shared.store.ids import ID_MAX, Moment, Timestamp
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import body_of, read_keys
from services.shared.web.paging import Page, PageQuery, after_cursor, cursor_of, moment_of, page_of

# Candidates that are read for one page, if the index alone cannot decide.
SCANNED_MAX: Final = 500
_READ_AT_ONCE: Final = 100  # an entry has some kilobytes at most, so they fit into one result of the store


class Action(StrEnum):
    REGISTERED = "registered"
    SIGNED_IN = "signed_in"
    SIGN_IN_FAILED = "sign_in_failed"
    SIGN_IN_BLOCKED = "sign_in_blocked"
    SESSION_ENDED = "session_ended"
    SESSIONS_ENDED = "sessions_ended"
    REFRESH_REUSED = "refresh_token_reused"
    PASSWORD_WRONG = "password_wrong"  # noqa: S105  # an action, not a secret
    PASSWORD_CHANGED = "password_changed"  # noqa: S105
    RESET_REQUESTED = "password_reset_requested"
    PASSWORD_RESET = "password_reset"  # noqa: S105
    PROFILE_CHANGED = "profile_changed"
    ADDRESS_ADDED = "address_added"
    ADDRESS_CHANGED = "address_changed"
    ADDRESS_DELETED = "address_deleted"
    EMAIL_CHANGE_REQUESTED = "email_change_requested"
    EMAIL_CHANGED = "email_changed"
    ROLE_CHANGED = "role_changed"
    BLOCKED = "blocked"
    UNBLOCKED = "unblocked"
    KEYS_ROTATED = "signing_keys_rotated"
    EXPORTED = "exported"
    ERASED = "erased"


OPERATOR: Final = Origin("", "python -m services", "")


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
                description="The work of staff about one thing: `products/cup`, `orders/12`, the customer `users/17`. "
                "`staff/7` finds the work of one member of staff.",
                examples=["products/cup"],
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
    of staff, `target` is the thing in question, and `before` and `after` have the fields that changed."""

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


class ActivityBody(Struct, frozen=True):
    """One event of your account. If staff did it, their address and user agent are left out."""

    at: Timestamp
    action: str
    by_me: bool
    address: str
    user_agent: str
    details: dict[str, str]


class AuditPages:
    """Reads the audit log."""

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store

    async def page(self, query: AuditQuery) -> Page[AuditEntryBody]:
        """Return a page of the entries that meet the query, the newest first. Raises `Problem` `invalid_parameter`."""
        index, decides_all = _index_of(query)
        start, end = _bounds(index, query)
        scan_limit = query.limit if decides_all else SCANNED_MAX
        found = (
            () if start >= end else (await self._store.range(start, end, limit=scan_limit + 1, keys_only=True)).records
        )
        names = [record.key[len(index) :] for record in found[:scan_limit]]
        chosen: list[bytes] = []
        looked_at = 0
        while looked_at < len(names) and len(chosen) < query.limit:
            some = names[looked_at : looked_at + _READ_AT_ONCE]
            for record in await read_keys(self._store, (entries_of(Service.USERS) + name for name in some)):
                if len(chosen) == query.limit:
                    break
                looked_at += 1
                if record is not None and query.matches(outline_entry(record.value)):
                    chosen.append(record.value)
        more = looked_at < len(found)
        cursor = cursor_of(names[looked_at - 1]) if more else None
        entries = await personal_data(self._store, Service.USERS).decode_all(AuditEntry, chosen)
        return Page([body_of(AuditEntryBody, entry) for entry in entries], more, cursor)

    async def activity(self, query: PageQuery, user_id: int) -> Page[ActivityBody]:
        """Return a page of the events of an account, as its owner may see them."""
        prefix = activity_of(Service.USERS, user_id)
        page = await page_of(self._store, prefix, query)
        entries = await self.entries([record.key[len(prefix) :] for record in page.data])
        return page.showing(activity_body(entry, user_id) for entry in entries)

    async def entries(self, names: list[bytes]) -> list[AuditEntry]:
        """Return entries by their names, which are their keys without their prefix. Takes at most a hundred names.
        Leaves out entries that no longer exist."""
        found = await read_keys(self._store, (entries_of(Service.USERS) + name for name in names))
        values = [record.value for record in found if record is not None]
        return await personal_data(self._store, Service.USERS).decode_all(AuditEntry, values)


def _index_of(query: AuditQuery) -> tuple[bytes, bool]:
    """Return the index for a query, and whether all its entries meet the query."""
    if query.about is not None:
        return about(Service.USERS, query.about), query.user is None and query.action is None
    return entries_of(Service.USERS) if query.user is None else activity_of(
        Service.USERS, query.user
    ), query.action is None


def _bounds(index: bytes, query: AuditQuery) -> tuple[bytes, bytes]:
    """Return the part of the index that the page may read."""
    since_ms, until_ms = moment_of("since", query.since), moment_of("until", query.until)
    start = b"" if until_ms is None else after_moment(until_ms)
    end = kvstore.prefix_end(index) if since_ms is None else index + after_moment(since_ms)
    return index + max(start, after_cursor(query.starting_after)), end


def activity_body(entry: AuditEntry, user_id: int) -> ActivityBody:
    by_another = entry.actor not in (0, user_id)
    hidden = {"address": "", "user_agent": ""} if by_another else {}
    return body_of(ActivityBody, entry, by_me=entry.actor == user_id, **hidden)
