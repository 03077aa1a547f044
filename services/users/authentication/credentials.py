"""Password checks, which are rate-limited and audited, and take the same time whether or not the account exists."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import Struct

import kvstore
from services.contracts.email_addresses import index_name, normalise_email
from services.shared.http.client_addresses import address_bucket
from services.shared.problems import Problem, field_problem
from services.shared.store.audit_log import AuditLog, Origin
from services.shared.store.owners import Service
from services.shared.store.personal_data import key_reads, personal_data
from services.shared.store.records import record_of, revision_of, write
from services.users.audit_log import Action
from services.users.authentication.passwords import Passwords
from services.users.email_index import email_key
from services.users.public_events import account_changes
from services.users.records import (
    EVENTS,
    NOBODY,
    KnownAddresses,
    StoredUser,
    User,
    known_addresses_key,
    sessions_prefix,
    user_key,
)
from services.users.throttle import (
    SIGN_INS_PER_ACCOUNT,
    SIGN_INS_PER_ACCOUNT_IP,
    SIGN_INS_PER_IP,
    AttemptCounter,
    Increment,
    Throttle,
    account_subject,
    ip_subject,
)

_KNOWN_ADDRESSES_MAX: Final = 20  # a few months of home, office and mobile networks


class AccountSnapshot(Struct, frozen=True):
    """The records that a sign-in depends on: the account, its known IP addresses and its sessions."""

    stored: StoredUser | None
    addresses: tuple[str, ...]
    addresses_revision: int
    sessions: kvstore.RangeResult

    @classmethod
    async def from_results(
        cls, store: kvstore.Client, user_id: int, results: Sequence[kvstore.RangeResult]
    ) -> AccountSnapshot:
        """Build a snapshot from the results of `snapshot_reads`."""
        account, addresses_record = map(record_of, results[:2])
        codec = personal_data(store, Service.USERS)
        await codec.prime_cache(user_id, results[3:])
        stored = await decode_stored_user(store, account)
        addresses = (
            (await codec.decode(KnownAddresses, addresses_record.value)).addresses
            if addresses_record is not None
            else ()
        )
        return cls(stored, addresses, revision_of(addresses_record), results[2])

    def preconditions(self, user_id: int) -> list[kvstore.Compare]:
        start = sessions_prefix(user_id)
        end = kvstore.prefix_end(start)
        count = len(self.sessions.records)
        next_revision = self.sessions.revision + 1
        return [
            kvstore.unchanged(user_key(user_id), self.stored.revision if self.stored else 0),
            kvstore.unchanged(known_addresses_key(user_id), self.addresses_revision),
            # No session was added, removed or modified.
            kvstore.Compare(start, kvstore.Target.COUNT, kvstore.Relation.EQUAL, count, end),
            kvstore.Compare(start, kvstore.Target.MOD_REVISION, kvstore.Relation.LESS, next_revision, end),
        ]


class AuthenticatedUser(StoredUser, frozen=True):
    """An account whose password has been verified.

    `account_ip_counter` counts failures on this account from this IP address. Delete it in the transaction that the
    password authorises. `increments` lists what this attempt added to the other counters. `Credentials.confirm` undoes
    them itself, but callers of `Credentials.check` must do so.
    """

    snapshot: AccountSnapshot
    account_ip_counter: AttemptCounter | None = None
    increments: tuple[Increment, ...] = ()


class Credentials:
    def __init__(self, store: kvstore.Client, passwords: Passwords, throttle: Throttle, audit: AuditLog) -> None:
        self._store = store
        self._passwords = passwords
        self._throttle = throttle
        self._audit = audit

    async def check(self, email: str, password: str, origin: Origin) -> AuthenticatedUser:
        """Authenticate by email and password. The caller must undo the result's `increments`.

        The same three store requests are made whether or not the account exists: read the email index and counters,
        read the account, and increment the counters. Raises `Problem`: `sign_in_throttled`, `wrong_credentials`.
        """
        name = await account_subject(self._store, index_name(email))
        index_key = await email_key(self._store, email)
        all_counters = await _sign_in_counters(self._store, name, origin, ())
        owner, *records = await self._store.get_many([index_key, *(counter.key for counter in all_counters)])
        snapshot = await self._read_snapshot(int(owner.value) if owner is not None else NOBODY)
        stored = snapshot.stored
        counters = await _sign_in_counters(self._store, name, origin, snapshot.addresses)
        records_by_counter = dict(zip(all_counters, records, strict=True))
        increments = await self._throttle.count_attempt(
            "sign_in_throttled", counters, [records_by_counter[counter] for counter in counters]
        )
        if stored is None:
            await self._passwords.verify_dummy(password)
        if stored is None or not await self._passwords.verify(stored.user.password_hash, password):
            subject = NOBODY if stored is None else stored.user.id
            await self._audit.append(Action.SIGN_IN_FAILED, origin, subject, actor=NOBODY)
            raise _wrong_credentials()
        return _authenticated_user(stored, snapshot, increments)

    async def confirm(self, user_id: int, password: str, origin: Origin, pointer: str) -> AuthenticatedUser:
        """Re-authenticate a signed-in user before a sensitive change. Attempts are throttled like sign-ins.

        `pointer` is the JSON pointer to the password in the request body. Raises `Problem`: `sign_in_throttled`,
        `wrong_password`, `not_found`.
        """
        snapshot = await self._read_snapshot(user_id)
        stored = snapshot.stored
        if stored is None:
            raise account_not_found()
        name = await account_subject(self._store, normalise_email(stored.user.email))
        counters = await _sign_in_counters(self._store, name, origin, snapshot.addresses)
        increments = await self._throttle.count_attempt("sign_in_throttled", counters)
        if not await self._passwords.verify(stored.user.password_hash, password):
            await self._audit.append(Action.PASSWORD_WRONG, origin, user_id)
            raise wrong_password(pointer)
        authenticated = _authenticated_user(stored, snapshot, increments)
        await self._throttle.undo(authenticated.increments)
        return authenticated

    def revalidate(self, txn: kvstore.Transaction, authenticated: AuthenticatedUser, current: StoredUser) -> bool:
        """Return whether the verified password is still current. If so, clear its failed attempts within `txn`.

        Call this in the transaction that the password authorises.
        """
        if current.user.password_hash != authenticated.user.password_hash:
            return False
        if authenticated.account_ip_counter is not None:
            txn.delete(authenticated.account_ip_counter.key)
        return True

    async def undo_increments(self, authenticated: AuthenticatedUser) -> None:
        """Undo the increments made by `check`, for a sign-in that does not commit.

        The counter for the account and IP address is kept. Otherwise a user who is rejected for another reason could
        trigger unlimited password hashing.
        """
        await self._throttle.undo(authenticated.increments)

    async def _read_snapshot(self, user_id: int) -> AccountSnapshot:
        results = (await self._store.txn(success=snapshot_reads(user_id))).ranges
        return await AccountSnapshot.from_results(self._store, user_id, results)


def _authenticated_user(
    stored: StoredUser, snapshot: AccountSnapshot, increments: list[Increment]
) -> AuthenticatedUser:
    account_ip_counters = [
        increment.counter for increment in increments if increment.counter.rule is SIGN_INS_PER_ACCOUNT_IP
    ]
    others = tuple(increment for increment in increments if increment.counter.rule is not SIGN_INS_PER_ACCOUNT_IP)
    return AuthenticatedUser(
        stored.user, stored.revision, snapshot, account_ip_counters[0] if account_ip_counters else None, others
    )


def snapshot_reads(user_id: int) -> list[kvstore.Range]:
    prefix = sessions_prefix(user_id)
    return [
        kvstore.Range(user_key(user_id)),
        kvstore.Range(known_addresses_key(user_id)),
        kvstore.Range(prefix, kvstore.prefix_end(prefix)),
        *key_reads(Service.USERS, user_id),
    ]


async def read_user(store: kvstore.Client, txn: kvstore.Transaction, user_id: int) -> StoredUser:
    stored = await decode_stored_user(store, await txn.get(user_key(user_id)))
    if stored is None:
        raise account_not_found()
    return stored


async def write_user(store: kvstore.Client, txn: kvstore.Transaction, user: User) -> None:
    """Save an existing account within `txn`, and emit events for what changed."""
    codec = personal_data(store, Service.USERS)
    for event in account_changes((await read_user(store, txn, user.id)).user, user, await codec.shop_key()):
        EVENTS.emit(txn, *event)
    txn.put(user_key(user.id), await codec.encode(user, user.id))


async def decode_stored_user(store: kvstore.Client, record: kvstore.Record | None) -> StoredUser | None:
    """Decode an account record. Return None if there is no record, or if the account has since been erased."""
    if record is None:
        return None
    user = await personal_data(store, Service.USERS).decode(User, record.value)
    return StoredUser(user, record.mod_revision) if user.email else None


async def remember_address(store: kvstore.Client, txn: kvstore.Transaction, user_id: int, origin: Origin) -> None:
    """Add the request's IP address to the known ones. Call only after the user has proved account ownership."""
    if address_bucket(origin.address) is None:
        return
    record = await txn.get(known_addresses_key(user_id))
    known_addresses = (
        (await personal_data(store, Service.USERS).decode(KnownAddresses, record.value)).addresses
        if record is not None
        else ()
    )
    write(txn, await known_address_writes(store, user_id, known_addresses, origin))


async def known_address_writes(
    store: kvstore.Client, user_id: int, known_addresses: tuple[str, ...], origin: Origin
) -> list[kvstore.Put]:
    """Return the write, if one is needed, that puts the request's IP address at the front of `known_addresses`."""
    address = address_bucket(origin.address)
    if address is None or known_addresses[:1] == (address,):
        return []
    others = [other for other in known_addresses if other != address]
    updated = KnownAddresses((address, *others[: _KNOWN_ADDRESSES_MAX - 1]))
    return [
        kvstore.Put(known_addresses_key(user_id), await personal_data(store, Service.USERS).encode(updated, user_id))
    ]


async def _sign_in_counters(
    store: kvstore.Client, name: str, origin: Origin, known_addresses: tuple[str, ...]
) -> list[AttemptCounter]:
    address = await ip_subject(store, origin.address)
    if address is None:
        return [AttemptCounter(SIGN_INS_PER_ACCOUNT, name)]
    counters = [AttemptCounter(SIGN_INS_PER_ACCOUNT_IP, f"{name}/{address}"), AttemptCounter(SIGN_INS_PER_IP, address)]
    if address_bucket(origin.address) not in known_addresses:
        counters.append(AttemptCounter(SIGN_INS_PER_ACCOUNT, name))
    return counters


def account_not_found() -> Problem:
    return Problem("not_found", "The account no longer exists")


def wrong_password(pointer: str) -> Problem:
    return field_problem(pointer, "wrong_password", "The password is incorrect", problem="wrong_password")


def _wrong_credentials() -> Problem:
    return Problem(
        "wrong_credentials",
        "Check your email and password, or register",
        headers={"WWW-Authenticate": 'Bearer error="invalid_token"'},
    )
