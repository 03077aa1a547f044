"""The audit log: who did something, what it was, whom or what it was about, and from where.

The transaction that makes a change also writes the entry about it. So every change has exactly one entry. An event that
changes nothing else, such as a wrong password, has a transaction of its own.

Each service has its own log, and serves it (`services/shared/api/audit_api.py`).

| key, after the service's prefix | holds |
|---|---|
| `audit/entry/{inverted time}/{id}` | `AuditEntry` |
| `audit/account/{user}/{inverted time}/{id}` | nothing: the events of an account, for its owner |
| `audit/about/{thing}/{inverted time}/{id}` | nothing: the work of staff, by each thing that it is about |
| `audit-origin/{inverted time}/{id}` | `EntryOrigin`: the personal data of an entry |

**The log is append-only.** Below `audit/`, the access keys of a service may only create records
(`services/admin/rights.py`). Entries expire after `KEPT_S`, and the store rejects a shorter TTL there.

**The work of staff.** Each command of an account with the role staff or admin has an entry. `idempotency.py` writes it,
so endpoints do nothing for that. Also the orders that staff place for themselves have one: somebody who sets a price to
0 and buys at it is seen in one place. Changes that are not commands call `update` or `commit`, and a read of customer
data calls `record_view`. All of them take effect only while the sender is signed in (`sessions.py`).

Such an entry is indexed by each resource that it concerns: `staff/7` did it, to `orders/12`, which belongs to
`users/17`.

**Personal data.** Entries name users by id only. They have numbers, states, and the texts of products, and no text that
somebody typed about a customer. So the entries about the work of staff stay complete when a customer is erased. The
IP address and the user agent are stored separately, where erasure can delete them. They are encrypted: with the
key of the user who acted on their own account, otherwise with the service's key (`personal_data.py`). The entry has a
hash of that record, so nobody can put another address in its place.

An entry is kept for `KEPT_S`, and at most three hours longer. Texts are cut at `TEXT_CHARS_MAX`. So it has at most some
kilobytes, and some hundred bytes more for each variant of a product that it changes.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Callable, Collection, Sequence
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, Struct

import kvstore
from services.shared.problems import Problem
from services.shared.store.ids import ID_MAX, now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import SHOP, personal_data
from services.shared.store.records import encode, revision_of
from services.shared.store.sealing import Personal
from services.shared.store.sessions import former_admin_key, marks_against, session_ended

KEPT_S: Final = 180 * 24 * 3600.0  # half a year, because intrusions are often found months later
# An attempt fails only if somebody else changed the same thing. If 16 fail in a row, something writes it in a loop.
PUT_ATTEMPTS: Final = 16
TEXT_CHARS_MAX: Final = 200  # enough to recognise a text
LAST_MS: Final = 253_402_300_799_999  # the end of the year 9999

_UserId = Annotated[int, Meta(ge=0, le=ID_MAX)]
Fields = dict[str, Any]


class Origin(Struct, frozen=True):
    """Where a request comes from."""

    address: str
    user_agent: str
    request_id: str


OPERATOR: Final = Origin("", "python -m services", "")


class AuditEntry(Struct, frozen=True, tag_field="v", tag=1, omit_defaults=True):
    """User `actor` did something. `subject` is the user whom it is about, or 0. For the work of staff, `target` names
    the thing in the request's path, and `before` and `after` have the fields that changed. `origin_hash` is the
    `hash_of` its stored `EntryOrigin`."""

    id: str
    at_ms: Annotated[int, Meta(ge=0, le=LAST_MS)]
    action: str
    actor: _UserId
    subject: _UserId
    request_id: str
    details: dict[str, str] = {}
    target: str = ""
    before: Fields = {}
    after: Fields = {}
    origin_hash: str = ""


class EntryOrigin(Struct, frozen=True, tag_field="v", tag=1):
    """Where the request of an entry came from."""

    address: Personal[str]
    user_agent: Personal[str]


decode_entry: Final = msgspec.json.Decoder(AuditEntry).decode


class StaffRequest(Struct, frozen=True):
    """A request of an account with the role staff or admin. `action` is the name of the endpoint, and `target` the
    thing in its path: `orders/12`. It is empty if the path names none. `service` has got the request.
    `issued_s` is the time of its token, in seconds since 1970. If a program sent the request, `api_key` is the name of
    its key, and `user_id` is the key's id. `grants_access` is that of the endpoint."""

    service: Service
    user_id: int
    session_id: str
    issued_s: int
    action: str
    target: str
    origin: Origin
    api_key: str = ""
    grants_access: bool = False

    @property
    def marks(self) -> list[kvstore.Range]:
        """The reads of the session's revocation markers, for `check` after the transaction has failed."""
        former = [kvstore.Range(former_admin_key(self.service, self.user_id))] if self.grants_access else []
        return marks_against(self.service, self.session_id, self.issued_s) + former

    @property
    def signed_in(self) -> list[kvstore.Compare]:
        """Comparisons that hold until the session is revoked."""
        return [msgspec.structs.replace(kvstore.absent(read.start), end=read.end) for read in self.marks]

    def check(self, found: Sequence[kvstore.RangeResult]) -> Sequence[kvstore.RangeResult]:
        """Return the results that follow those of `marks`. Raises `Problem` `invalid_token` if the session is no longer
        valid."""
        count = len(self.marks)
        if any(marks.records for marks in found[:count]):
            raise session_ended()
        return found[count:]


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
# Takes the current record, or None. Returns the change for the audit log, and the writes.
Plan = Callable[[kvstore.Record | None], tuple[Change, Sequence[kvstore.Operation]]]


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
    """Writes the audit log of a service."""

    def __init__(self, store: kvstore.Client, service: Service, clock_ms: Callable[[], int] = now_ms) -> None:
        self._store = store
        self._service = service
        self._personal = personal_data(store, service)
        self._clock_ms = clock_ms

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
        indexes = [activity_of(self._service, user_id) for user_id in users]
        indexes += _about_all(self._service, entry, (subject,)) if target else []
        return await self._puts(entry, origin, subject if actor == subject else SHOP, indexes)

    async def puts_by(self, staff: StaffRequest, change: Change = NO_CHANGE, made: str = "") -> list[kvstore.Put]:
        """Return the writes of an entry about the work of staff, for the transaction that makes the change. The same
        transaction has to compare `staff.signed_in`. `made` is the path of the new thing, if the request made one."""
        target = change.target or staff.target or made.removeprefix("/v1/")
        subject = change.customers[0] if len(change.customers) == 1 else 0
        entry = self._entry(
            staff.action, staff.origin, staff.user_id, subject, target, before=change.before, after=change.after
        )
        if staff.api_key:
            entry = msgspec.structs.replace(entry, details={"api_key": staff.api_key})
        return await self._puts(entry, staff.origin, SHOP, _about_all(self._service, entry, change.customers))

    async def commit(
        self,
        staff: StaffRequest | None,
        change: Change,
        compare: Sequence[kvstore.Compare],
        writes: Sequence[kvstore.Operation],
    ) -> kvstore.TxnResult:
        """Run one transaction together with its audit entry, and return its result. Without `staff`, no entry is
        written. Raises `Problem` `invalid_token` if the session has been revoked."""
        if staff is None:
            return await self._store.txn(compare, writes)
        entry = await self.puts_by(staff, change)
        result = await self._store.txn([*staff.signed_in, *compare], [*writes, *entry], staff.marks)
        if not result.succeeded:
            staff.check(result.ranges)
        return result

    async def update(self, staff: StaffRequest, key: bytes, plan: Plan) -> tuple[kvstore.Record | None, int]:
        """Compare-and-set with an audit entry: read `key`, commit the writes that `plan` returns, and retry if the
        record has changed meanwhile. Return the previous record and the new revision. Raises `Problem`:
        `invalid_token`, `contended`, and those of `plan`."""
        for _ in range(PUT_ATTEMPTS):
            old = await self._store.get(key)
            change, writes = plan(old)
            if result := await self.commit(staff, change, [kvstore.unchanged(key, revision_of(old))], writes):
                return old, result.revision
        raise Problem("contended", "Somebody else kept changing this: try again")

    async def append(self, action: str, origin: Origin, subject: int, *, actor: int | None = None) -> None:
        """Write an entry about an account in a transaction of its own."""
        await self._store.txn(success=await self.puts(action, origin, subject, actor=actor))

    async def record_view(self, staff: StaffRequest, *customers: int) -> None:
        """Write that staff look at data of customers. Call it before the response is sent. Raises `Problem`
        `invalid_token` if the session is no longer valid."""
        result = await self._store.txn(staff.signed_in, await self.puts_by(staff, Change(customers)))
        if not result.succeeded:
            raise session_ended()

    def _entry(self, action: str, origin: Origin, actor: int, subject: int, target: str, **more: Any) -> AuditEntry:
        entry_id = secrets.token_hex(8)
        return AuditEntry(entry_id, self._clock_ms(), action, actor, subject, origin.request_id, target=target, **more)

    async def _puts(self, entry: AuditEntry, origin: Origin, owner: int, indexes: list[bytes]) -> list[kvstore.Put]:
        """Return the writes of an entry. `owner` is the user whose key encrypts the IP address, or `SHOP`.
        `indexes` are the prefixes of the indexes that list the entry."""
        came_from = EntryOrigin(origin.address, origin.user_agent)
        sealed = await self._personal.encode(came_from, owner)
        value = encode(msgspec.structs.replace(entry, origin_hash=hash_of(sealed)))
        name, lease = name_of(entry), kvstore.lease_for(KEPT_S)
        return [
            kvstore.Put(entries_of(self._service) + name, value, lease=lease),
            kvstore.Put(origins_of(self._service) + name, sealed, lease=lease),
            *(kvstore.Put(index + name, b"", lease=lease) for index in indexes),
        ]


def hash_of(stored_origin: bytes) -> str:
    """Return a hash of an encrypted `EntryOrigin`. It tells nothing about the address."""
    return hashlib.blake2b(stored_origin, digest_size=16).hexdigest()


def log_of(service: Service) -> bytes:
    """Return the prefix of the entries and their indexes. The keys of a service may only append there."""
    return service.prefix + b"audit/"


def entries_of(service: Service) -> bytes:
    return log_of(service) + b"entry/"


def origins_of(service: Service) -> bytes:
    return service.prefix + b"audit-origin/"


def activity_of(service: Service, user_id: int) -> bytes:
    """Return the prefix of the index of an account's events."""
    return b"%baccount/%d/" % (log_of(service), user_id)


def about(service: Service, thing: str) -> bytes:
    """Return the prefix of the index of staff's work about a thing, such as `orders/12`."""
    return b"%babout/%b/" % (log_of(service), thing.encode())


def _about_all(service: Service, entry: AuditEntry, customers: tuple[int, ...]) -> list[bytes]:
    things = {f"staff/{entry.actor}", entry.target, *(f"users/{user_id}" for user_id in customers)} - {""}
    return [about(service, thing) for thing in sorted(things)]


def after_moment(at_ms: int) -> bytes:
    """Return a place in each index, between the entries of this moment and the older ones."""
    return b"%016d0" % (ID_MAX - at_ms)  # in the keys, a slash follows the time, and 0 comes after it


def name_of(entry: AuditEntry) -> bytes:
    """Return the part of a key that an entry, its origin and all indexes share. The newest entry comes first."""
    return b"%016d/%b" % (ID_MAX - entry.at_ms, entry.id.encode())
