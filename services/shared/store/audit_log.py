"""The audit log, which records who did what, to which account or resource, and from where.

An entry is written in the same transaction as its change, so every change has exactly one. Events that change nothing
else, such as a failed sign-in, get their own transaction. Each service keeps its own log, served by
`services/shared/api/audit_api.py`.

| key, under the service's prefix | value |
|---|---|
| `audit/entry/{inverted time}/{id}` | `AuditEntry` |
| `audit/account/{user}/{inverted time}/{id}` | empty; indexes account activity |
| `audit/about/{resource}/{inverted time}/{id}` | empty; indexes staff actions by resource |
| `audit-origin/{inverted time}/{id}` | `EntryOrigin`, the entry's personal data |

**Append-only.** Under `audit/`, a service's access keys can only add records (`services/admin/permissions.py`). Entries
expire up to three hours after `RETENTION_S`, and the store rejects shorter TTLs.

**Staff actions.** `idempotency.py` audits every command by staff or admins automatically. This includes their own
orders, so that setting a price to 0 and then buying shows up in one place. Other writes use `update` or `commit`, and
reads of customer data use `record_view`. All of these fail if the session is revoked (`sessions.py`). An entry is
indexed under every resource involved, such as `staff/7`, `orders/12` and `users/17`.

**Personal data.** Entries refer to users by id and contain no free text about customers, so they survive an erasure
intact. The IP address and user agent are stored separately, so that they can be erased. They are encrypted with the
user's key for actions on their own account, and otherwise with the service's key (`personal_data.py`). The entry holds
a hash of that record to detect tampering.

**Size.** Strings are truncated to `TEXT_CHARS_MAX`, so an entry is at most a few kilobytes, plus a few hundred bytes
per changed product variant.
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
from services.shared.store.sessions import former_admin_key, marker_reads, session_ended

RETENTION_S: Final = 180 * 24 * 3600.0  # intrusions are often discovered months later
# Attempts fail only on a conflict. Sixteen in a row suggest a runaway writer.
UPDATE_ATTEMPTS_MAX: Final = 16
TEXT_CHARS_MAX: Final = 200  # enough to recognise the value
TIMESTAMP_MAX_MS: Final = 253_402_300_799_999  # the end of the year 9999

_UserId = Annotated[int, Meta(ge=0, le=ID_MAX)]
Fields = dict[str, Any]


class Origin(Struct, frozen=True):
    address: str
    user_agent: str
    request_id: str
    language: str = ""  # for the account emails that the request causes; never stored in the log


OPERATOR: Final = Origin("", "python -m services", "")


class AuditEntry(Struct, frozen=True, tag_field="v", tag=1, omit_defaults=True):
    """An action by the user `actor`, affecting the user `subject` (0 for none).

    For staff actions, `target` is the resource, and `before` and `after` contain the changed fields. `origin_hash` is
    the hash of the stored `EntryOrigin`.
    """

    id: str
    at_ms: Annotated[int, Meta(ge=0, le=TIMESTAMP_MAX_MS)]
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
    """The personal data of an audit entry."""

    address: Personal[str]
    user_agent: Personal[str]


decode_entry: Final = msgspec.json.Decoder(AuditEntry).decode


class StaffRequest(Struct, frozen=True):
    """The audit context of a staff or admin request to `service`.

    `action` is the endpoint's name, and `target` is the resource in its path, such as `orders/12`, if any. `issued_s`
    is the token's Unix issue time. For an API key, `api_key` is its name and `user_id` its id. `grants_access` is
    copied from the endpoint.
    """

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
    def revocation_reads(self) -> list[kvstore.Range]:
        """Reads of the session's revocation markers. If the transaction fails, pass their results to `check`."""
        demotion_reads = [kvstore.Range(former_admin_key(self.service, self.user_id))] if self.grants_access else []
        return marker_reads(self.service, self.session_id, self.issued_s) + demotion_reads

    @property
    def session_guards(self) -> list[kvstore.Compare]:
        """Comparisons that hold until the session is revoked."""
        return [msgspec.structs.replace(kvstore.absent(read.start), end=read.end) for read in self.revocation_reads]

    def check(self, results: Sequence[kvstore.RangeResult]) -> Sequence[kvstore.RangeResult]:
        """Raise `Problem` if the results of `revocation_reads` show a revocation. Return the remaining results."""
        count = len(self.revocation_reads)
        if any(result.records for result in results[:count]):
            raise session_ended()
        return results[count:]


class Change(Struct, frozen=True):
    """The resource-specific part of an audit entry.

    - `customers`: the users whose data was changed or viewed.
    - `target`: the changed resource, if the request path does not identify it exactly.
    - `before`, `after`: the changed fields, as returned by `diff_fields`.
    """

    customers: tuple[int, ...] = ()
    target: str = ""
    before: Fields = {}
    after: Fields = {}


NO_CHANGE: Final = Change()
# Given the current record or None, returns the audit change and the writes.
Plan = Callable[[kvstore.Record | None], tuple[Change, Sequence[kvstore.Operation]]]


def diff_fields(before: object | None, after: object, names: Collection[str]) -> tuple[Fields, Fields]:
    """Return the old and new values of the named fields that differ, truncating long strings.

    `before` is None for a new resource. Missing attributes are treated as None.
    """
    changes = [(name, getattr(before, name, None), getattr(after, name, None)) for name in names]
    changes = [(name, old, new) for name, old, new in changes if old != new]
    return (
        {name: _truncate(old) for name, old, _ in changes if before is not None},
        {name: _truncate(new) for name, _, new in changes},
    )


def _truncate(value: Any) -> Any:
    return value[:TEXT_CHARS_MAX] if isinstance(value, str) else value


class AuditLog:
    """Writes a service's audit log. Staff writes raise `Problem` `invalid_token` if the session is revoked."""

    def __init__(self, store: kvstore.Client, service: Service, clock_ms: Callable[[], int] = now_ms) -> None:
        self._store = store
        self._service = service
        self._personal_data = personal_data(store, service)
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
        """Return the writes for an account entry, to include in the transaction that makes the change.

        `subject` is the affected user, and `actor` defaults to it. For staff actions, pass the request's `target`.
        """
        actor = subject if actor is None else actor
        entry = self._entry(action, origin, actor, subject, target, details=details or {})
        # Anonymous actions are indexed by subject only. Unknown accounts are indexed as user 0, so that the number of
        # writes does not reveal whether an account exists.
        users = sorted({subject, actor or subject})
        indexes = [account_index(self._service, user_id) for user_id in users]
        indexes += _resource_indexes(self._service, entry, (subject,)) if target else []
        return await self._puts(entry, origin, subject if actor == subject else SHOP, indexes)

    async def staff_puts(
        self, staff: StaffRequest, change: Change = NO_CHANGE, location: str = ""
    ) -> list[kvstore.Put]:
        """Return the writes for a staff entry, to include in the transaction that makes the change.

        That transaction must compare `staff.session_guards`. `location` is the path of any newly created resource.
        """
        target = change.target or staff.target or location.removeprefix("/v1/")
        subject = change.customers[0] if len(change.customers) == 1 else 0
        entry = self._entry(
            staff.action, staff.origin, staff.user_id, subject, target, before=change.before, after=change.after
        )
        if staff.api_key:
            entry = msgspec.structs.replace(entry, details={"api_key": staff.api_key})
        return await self._puts(entry, staff.origin, SHOP, _resource_indexes(self._service, entry, change.customers))

    async def commit(
        self,
        staff: StaffRequest | None,
        change: Change,
        compare: Sequence[kvstore.Compare],
        writes: Sequence[kvstore.Operation],
    ) -> kvstore.TxnResult:
        """Run a transaction, adding an audit entry if `staff` is given."""
        if staff is None:
            return await self._store.txn(compare, writes)
        entry = await self.staff_puts(staff, change)
        result = await self._store.txn([*staff.session_guards, *compare], [*writes, *entry], staff.revocation_reads)
        if not result.succeeded:
            staff.check(result.ranges)
        return result

    async def update(self, staff: StaffRequest, key: bytes, plan: Plan) -> tuple[kvstore.Record | None, int]:
        """Perform an audited read-modify-write of `key`, retrying on conflicts.

        Return the previous record and the new revision. Raises `Problem`: `invalid_token`, `contended`, or any raised
        by `plan`.
        """
        for _ in range(UPDATE_ATTEMPTS_MAX):
            old = await self._store.get(key)
            change, writes = plan(old)
            if result := await self.commit(staff, change, [kvstore.unchanged(key, revision_of(old))], writes):
                return old, result.revision
        raise Problem("contended", "The record is being modified concurrently; try again")

    async def append(self, action: str, origin: Origin, subject: int, *, actor: int | None = None) -> None:
        """Write an account entry in its own transaction."""
        await self._store.txn(success=await self.puts(action, origin, subject, actor=actor))

    async def record_view(self, staff: StaffRequest, *customers: int) -> None:
        """Record that staff viewed customer data. Call before sending the response."""
        result = await self._store.txn(staff.session_guards, await self.staff_puts(staff, Change(customers)))
        if not result.succeeded:
            raise session_ended()

    def _entry(self, action: str, origin: Origin, actor: int, subject: int, target: str, **fields: Any) -> AuditEntry:
        entry_id = secrets.token_hex(8)
        return AuditEntry(
            entry_id, self._clock_ms(), action, actor, subject, origin.request_id, target=target, **fields
        )

    async def _puts(self, entry: AuditEntry, origin: Origin, owner: int, indexes: list[bytes]) -> list[kvstore.Put]:
        entry_origin = EntryOrigin(origin.address, origin.user_agent)
        encrypted_origin = await self._personal_data.encode(entry_origin, owner)
        value = encode(msgspec.structs.replace(entry, origin_hash=hash_origin(encrypted_origin)))
        name = entry_name(entry)
        lease = kvstore.lease_for(RETENTION_S)
        return [
            kvstore.Put(entries_prefix(self._service) + name, value, lease=lease),
            kvstore.Put(origins_prefix(self._service) + name, encrypted_origin, lease=lease),
            *(kvstore.Put(index + name, b"", lease=lease) for index in indexes),
        ]


def hash_origin(stored_origin: bytes) -> str:
    """Hash an encrypted `EntryOrigin`. The hash reveals nothing about the address."""
    return hashlib.blake2b(stored_origin, digest_size=16).hexdigest()


def audit_prefix(service: Service) -> bytes:
    """Return the append-only prefix that holds the entries and their indexes."""
    return service.prefix + b"audit/"


def entries_prefix(service: Service) -> bytes:
    return audit_prefix(service) + b"entry/"


def origins_prefix(service: Service) -> bytes:
    return service.prefix + b"audit-origin/"


def account_index(service: Service, user_id: int) -> bytes:
    return b"%baccount/%d/" % (audit_prefix(service), user_id)


def resource_index(service: Service, resource: str) -> bytes:
    """Return the index prefix for staff actions on a resource, such as `orders/12`."""
    return b"%babout/%b/" % (audit_prefix(service), resource.encode())


def _resource_indexes(service: Service, entry: AuditEntry, customers: tuple[int, ...]) -> list[bytes]:
    resources = {f"staff/{entry.actor}", entry.target, *(f"users/{user_id}" for user_id in customers)} - {""}
    return [resource_index(service, resource) for resource in sorted(resources)]


def time_boundary(at_ms: int) -> bytes:
    """Return a key suffix that sorts after the entries at `at_ms` and before all older ones."""
    return b"%016d0" % (ID_MAX - at_ms)  # "0" sorts just after the "/" that follows the time


def entry_name(entry: AuditEntry) -> bytes:
    """Return the key suffix shared by an entry, its origin and its index keys. Newer entries sort first."""
    return b"%016d/%b" % (ID_MAX - entry.at_ms, entry.id.encode())
