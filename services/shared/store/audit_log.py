"""The audit log: who did something, what it was, whom or what it was about, and from where.

The transaction that makes a change also writes the entry about it. So every change has exactly one entry. An event that
changes nothing else, such as a wrong password, has a transaction of its own.

| key | holds |
|---|---|
| `audit/{inverted time}/{id}` | `AuditEntry` |
| `activity/{user}/{inverted time}/{id}` | nothing: the events of an account, for its owner |
| `audit-about/{thing}/{inverted time}/{id}` | nothing: the work of staff, by each thing that it is about |

**The work of staff.** Each command of an account with the role staff or admin has an entry. `idempotency.py` writes it,
so endpoints do nothing for that. Also the orders that staff place for themselves have one: somebody who sets a price to
0 and buys at it is seen in one place. Changes that are not commands call `puts_by`, and a look at customers' data calls
`record_view`. All of them take effect only while the sender is signed in (`sessions.py`).

An entry of this kind is found by the things that it is about: `staff/7` did it, to `orders/12`, which belongs to
`users/17`.

**Personal data.** Entries name users by id only. They have numbers, states, and the texts of products, and no text that
somebody typed about a customer. So the entries about the work of staff stay complete when a customer is erased. The
network address and the user agent are encrypted: with the key of the user who acted on the own account, otherwise with
the shop's key (`personal_data.py`).

An entry is kept for `KEPT_S`. It has at most some kilobytes, because texts are cut at `TEXT_CHARS_MAX`.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Collection
from typing import Any, Final

import msgspec
from msgspec import Struct

import kvstore
from services.shared.store.ids import ID_MAX, now_ms
from services.shared.store.leases import SharedLease
from services.shared.store.owners import Service
from services.shared.store.personal_data import SHOP, personal_data
from services.shared.store.sealing import Personal, outline
from services.shared.store.sessions import session_ended, session_key

KEPT_S: Final = 180 * 24 * 3600.0  # half a year, because intrusions are often found months later
TEXT_CHARS_MAX: Final = 200  # enough to recognise a text
_LEASE_FILLS_S: Final = 24 * 3600.0

Fields = dict[str, Any]


class Origin(Struct, frozen=True):
    """Where a request comes from."""

    address: str
    user_agent: str
    request_id: str


class AuditEntry(Struct, frozen=True, tag_field="v", tag=1, omit_defaults=True):
    """User `actor` did something. `subject` is the user whom it is about, or 0. For the work of staff, `target` names
    the thing in the request's path, and `before` and `after` have the fields that changed."""

    id: str
    at_ms: int
    action: str
    actor: int
    subject: int
    address: Personal[str]
    user_agent: Personal[str]
    request_id: str
    details: dict[str, str] = {}
    target: str = ""
    before: Fields = {}
    after: Fields = {}


class StaffRequest(Struct, frozen=True):
    """A request of an account with the role staff or admin. `action` is the name of the endpoint, and `target` the
    thing in its path: `orders/12`. It is empty if the path names none."""

    user_id: int
    session_id: str
    action: str
    target: str
    origin: Origin

    @property
    def signed_in(self) -> kvstore.Compare:
        """A comparison that holds until the session ends."""
        key = session_key(self.user_id, self.session_id)
        return kvstore.Compare(key, kvstore.Target.VERSION, kvstore.Relation.GREATER, 0)

    @property
    def session(self) -> kvstore.Range:
        """The read of the session, for `check` after the transaction has failed."""
        return kvstore.Range(session_key(self.user_id, self.session_id), keys_only=True)

    @staticmethod
    def check(session: kvstore.RangeResult) -> None:
        """Raise `Problem` `invalid_token` if the session was not found."""
        if not session.records:
            raise session_ended()


class Change(Struct, frozen=True):
    """The part of an entry that only the changed thing's own code knows.

    - `customers`: the users whom the change or the look is about.
    - `target`: the thing that changed, if the path of the request does not name it exactly.
    - `before`, `after`: the fields that changed. `difference` finds them.
    """

    customers: tuple[int, ...] = ()
    target: str = ""
    before: Fields = {}
    after: Fields = {}


NO_CHANGE: Final = Change()


def difference(before: object | None, after: object, names: Collection[str]) -> tuple[Fields, Fields]:
    """Return those of the fields `names` that differ, with their values before and after. `before` is None if the thing
    is new. A thing need not have all these fields. Long texts are cut."""
    changes = [(name, getattr(before, name, None), getattr(after, name, None)) for name in names]
    changes = [(name, old, new) for name, old, new in changes if old != new]
    return (
        {name: _shortened(old) for name, old, _ in changes if before is not None},
        {name: _shortened(new) for name, _, new in changes},
    )


def _shortened(value: Any) -> Any:
    return value[:TEXT_CHARS_MAX] if isinstance(value, str) else value


class AuditLog:
    """Writes the audit log. `services/users/audit_log.py` reads it."""

    def __init__(self, store: kvstore.Client, service: Service, clock_ms: Callable[[], int] = now_ms) -> None:
        self._store = store
        self._service = service
        self._personal = personal_data(store, service)
        self._clock_ms = clock_ms
        self._lease = SharedLease(store, KEPT_S, _LEASE_FILLS_S)

    async def puts(
        self,
        action: str,
        origin: Origin,
        subject: int,
        details: dict[str, str] | None = None,
        *,
        actor: int | None = None,
        target: str = "",
    ) -> list[kvstore.Put]:
        """Return the writes of an entry about an account, for the transaction that makes the change. `subject` is the
        user whom the entry is about. This is also the user who acted, unless `actor` is given. If staff acted, give the
        `target` of their request."""
        actor = subject if actor is None else actor
        entry = self._entry(action, origin, actor, subject, target, details=details or {})
        # Without an actor, the entry is indexed under its subject only. An unknown account costs as many writes.
        users = sorted({subject, actor or subject})
        keys = [activity_of(self._service, user_id) + _place(entry.at_ms, entry.id) for user_id in users]
        return await self._puts(
            entry, owner_of(entry), keys + (_about_keys(self._service, entry, (subject,)) if target else [])
        )

    async def puts_by(self, staff: StaffRequest, change: Change = NO_CHANGE, made: str = "") -> list[kvstore.Put]:
        """Return the writes of an entry about the work of staff, for the transaction that makes the change. The same
        transaction has to compare `staff.signed_in`. `made` is the path of the new thing, if the request made one."""
        target = change.target or staff.target or made.removeprefix("/v1/")
        subject = change.customers[0] if len(change.customers) == 1 else 0
        entry = self._entry(
            staff.action, staff.origin, staff.user_id, subject, target, before=change.before, after=change.after
        )
        return await self._puts(entry, SHOP, _about_keys(self._service, entry, change.customers))

    async def append(self, action: str, origin: Origin, subject: int, *, actor: int | None = None) -> None:
        """Write an entry about an account in a transaction of its own."""
        await self._store.txn(success=await self.puts(action, origin, subject, actor=actor))

    async def record_view(self, staff: StaffRequest, *customers: int) -> None:
        """Write that staff look at data of customers. Call it before the answer is sent. Raises `Problem`
        `invalid_token` if the session has ended."""
        result = await self._store.txn([staff.signed_in], await self.puts_by(staff, Change(customers)))
        if not result.succeeded:
            raise session_ended()

    def _entry(self, action: str, origin: Origin, actor: int, subject: int, target: str, **more: Any) -> AuditEntry:
        return AuditEntry(
            id=secrets.token_hex(8),
            at_ms=self._clock_ms(),
            action=action,
            actor=actor,
            subject=subject,
            target=target,
            **msgspec.structs.asdict(origin),
            **more,
        )

    async def _puts(self, entry: AuditEntry, owner: int, index_keys: list[bytes]) -> list[kvstore.Put]:
        """Return the writes of an entry. `owner` is the user whose key encrypts the network address, or `SHOP`."""
        lease = await self._lease.take(1 + len(index_keys))
        return [
            kvstore.Put(
                audit_key(self._service, entry.at_ms, entry.id), await self._personal.encode(entry, owner), lease=lease
            ),
            *(kvstore.Put(key, b"", lease=lease) for key in index_keys),
        ]


def owner_of(entry: AuditEntry) -> int:
    """Return whose key encrypts the network address in an entry."""
    return entry.subject if entry.actor == entry.subject else SHOP


def outline_entry(value: bytes) -> AuditEntry:
    """Return an entry. If its network address and user agent are encrypted, they are blank."""
    return outline(AuditEntry, value)


def entries_of(service: Service) -> bytes:
    """Return the prefix of the keys of the entries."""
    return service.prefix + b"audit/entry/"


def audit_key(service: Service, at_ms: int, entry_id: str) -> bytes:
    return entries_of(service) + _place(at_ms, entry_id)


def activity_of(service: Service, user_id: int) -> bytes:
    """Return the prefix of the index of an account's events."""
    return b"%baudit/account/%d/" % (service.prefix, user_id)


def about(service: Service, thing: str) -> bytes:
    """Return the prefix of the index of staff's work about a thing, such as `orders/12`."""
    return f"{service}/audit/about/{thing}/".encode()


def _about_keys(service: Service, entry: AuditEntry, customers: tuple[int, ...]) -> list[bytes]:
    things = {f"staff/{entry.actor}", entry.target, *(f"users/{user_id}" for user_id in customers)} - {""}
    return [about(service, thing) + _place(entry.at_ms, entry.id) for thing in sorted(things)]


def after_moment(at_ms: int) -> bytes:
    """Return a place in each index, between the entries of this moment and the older ones."""
    return b"%016d0" % (ID_MAX - at_ms)  # in the keys, a slash follows the time, and 0 comes after it


def _place(at_ms: int, entry_id: str) -> bytes:
    """Return the part of a key that all indexes share: the newest entry comes first."""
    return b"%016d/%b" % (ID_MAX - at_ms, entry_id.encode())
