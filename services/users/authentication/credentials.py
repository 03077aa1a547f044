"""Password checks. Each one is rate-limited and logged, and takes the same time whether or not the account exists."""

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
    known_key,
    sessions_of,
    user_key,
)
from services.users.throttle import (
    SIGN_IN_ACCOUNT,
    SIGN_IN_ADDRESS,
    SIGN_IN_PAIR,
    AttemptCounter,
    RaisedCounter,
    Throttle,
    account_name,
    address_name,
)

_KNOWN_MAX: Final = 20  # homes, offices and carriers of the last months


class AccountSnapshot(Struct, frozen=True):
    """All records that a sign-in depends on, as they were read: the account, its known addresses and its sessions."""

    stored: StoredUser | None
    addresses: tuple[str, ...]
    known_revision: int
    sessions: kvstore.RangeResult

    @classmethod
    async def of(cls, store: kvstore.Client, user_id: int, found: Sequence[kvstore.RangeResult]) -> AccountSnapshot:
        """Make a snapshot from the results of `snapshot_reads`."""
        account, known = map(record_of, found[:2])
        personal = personal_data(store, Service.USERS)
        await personal.prime_cache(user_id, found[3:])
        stored = await stored_user(store, account)
        addresses = (await personal.decode(KnownAddresses, known.value)).addresses if known is not None else ()
        return cls(stored, addresses, revision_of(known), found[2])

    def unchanged(self, user_id: int) -> list[kvstore.Compare]:
        """Return compares that hold as long as none of these records has changed."""
        start = sessions_of(user_id)
        end, count, newer = kvstore.prefix_end(start), len(self.sessions.records), self.sessions.revision + 1
        return [
            kvstore.unchanged(user_key(user_id), self.stored.revision if self.stored else 0),
            kvstore.unchanged(known_key(user_id), self.known_revision),
            # There are as many sessions as before, and none was written since.
            kvstore.Compare(start, kvstore.Target.COUNT, kvstore.Relation.EQUAL, count, end),
            kvstore.Compare(start, kvstore.Target.MOD_REVISION, kvstore.Relation.LESS, newer, end),
        ]


class Checked(StoredUser, frozen=True):
    """An account whose password was right. `pair` counts the failed attempts from this address: delete it together with
    the change that the password allows. `raised` are the other counters that `check` raised: they have to be lowered
    again."""

    seen: AccountSnapshot
    pair: AttemptCounter | None = None
    raised: tuple[RaisedCounter, ...] = ()


class Credentials:
    """Checks passwords. Make one per process."""

    def __init__(self, store: kvstore.Client, passwords: Passwords, throttle: Throttle, audit: AuditLog) -> None:
        self._store = store
        self._passwords = passwords
        self._throttle = throttle
        self._audit = audit

    async def check(self, email: str, password: str, origin: Origin) -> Checked:
        """Return the account with this email and password. The caller has to lower the counters in `raised` again.
        Raises `Problem`: `sign_in_throttled`, or `wrong_credentials`, which does not tell whether the email or the
        password is wrong.

        Makes three requests to the store, also for an unknown email: one reads the email and the counts, one reads the
        account, and one raises the counts."""
        name = await account_name(self._store, index_name(email))
        index = await email_key(self._store, email)
        possible = await _counts(self._store, name, origin, ())
        owner, *records = await self._store.get_many([index, *(count.key for count in possible)])
        seen = await self._read(int(owner.value) if owner is not None else NOBODY)
        stored = seen.stored
        counts = await _counts(self._store, name, origin, seen.addresses)
        counted = dict(zip(possible, records, strict=True))
        raised = await self._throttle.count_attempt("sign_in_throttled", counts, [counted[count] for count in counts])
        if stored is None:
            await self._passwords.verify_nobody(password)
        if stored is None or not await self._passwords.verify(stored.user.password_hash, password):
            subject = NOBODY if stored is None else stored.user.id
            await self._audit.append(Action.SIGN_IN_FAILED, origin, subject, actor=NOBODY)
            raise _wrong_credentials()
        return _checked(stored, seen, raised)

    async def confirm(self, user_id: int, password: str, origin: Origin, pointer: str) -> Checked:
        """Check the password of a signed-in user, before a change that needs more than an access token. The attempt
        counts like a sign-in. `pointer` is the JSON pointer to the password in the body. Raises `Problem`:
        `sign_in_throttled`, `wrong_password`, `not_found`."""
        seen = await self._read(user_id)
        stored = seen.stored
        if stored is None:
            raise no_account()
        name = await account_name(self._store, normalise_email(stored.user.email))
        counts = await _counts(self._store, name, origin, seen.addresses)
        raised = await self._throttle.count_attempt("sign_in_throttled", counts)
        if not await self._passwords.verify(stored.user.password_hash, password):
            await self._audit.append(Action.PASSWORD_WRONG, origin, user_id)
            raise wrong_password(pointer)
        checked = _checked(stored, seen, raised)
        await self._throttle.undo(checked.raised)
        return checked

    def still_holds(self, txn: kvstore.Transaction, checked: Checked, now: StoredUser) -> bool:
        """Return whether the account still has the password that was checked. If so, also delete the count of failed
        attempts within `txn`. Call it in the transaction that needs the password."""
        if now.user.password_hash != checked.user.password_hash:
            return False
        if checked.pair is not None:
            txn.delete(checked.pair.key)
        return True

    async def undo_count(self, checked: Checked) -> None:
        """Lower the counters that `check` raised, if no other transaction does it. The one for this account and address
        stays. Otherwise, somebody who is refused for another reason could have passwords checked without end."""
        await self._throttle.undo(checked.raised)

    async def _read(self, user_id: int) -> AccountSnapshot:
        found = (await self._store.txn(success=snapshot_reads(user_id))).ranges
        return await AccountSnapshot.of(self._store, user_id, found)


def _checked(stored: StoredUser, seen: AccountSnapshot, raised: list[RaisedCounter]) -> Checked:
    pairs = [one.counter for one in raised if one.counter.rule is SIGN_IN_PAIR]
    others = tuple(one for one in raised if one.counter.rule is not SIGN_IN_PAIR)
    return Checked(stored.user, stored.revision, seen, pairs[0] if pairs else None, others)


def snapshot_reads(user_id: int) -> list[kvstore.Range]:
    """Return the reads whose results `AccountSnapshot.of` takes."""
    of_user = sessions_of(user_id)
    return [
        kvstore.Range(user_key(user_id)),
        kvstore.Range(known_key(user_id)),
        kvstore.Range(of_user, kvstore.prefix_end(of_user)),
        *key_reads(Service.USERS, user_id),
    ]


async def read_user(store: kvstore.Client, txn: kvstore.Transaction, user_id: int) -> StoredUser:
    """Read an account within `txn`. Raises `Problem` `not_found`."""
    stored = await stored_user(store, await txn.get(user_key(user_id)))
    if stored is None:
        raise no_account()
    return stored


async def write_user(store: kvstore.Client, txn: kvstore.Transaction, user: User) -> None:
    """Change an account within `txn`, and write the events of that change."""
    personal = personal_data(store, Service.USERS)
    for event in account_changes((await read_user(store, txn, user.id)).user, user, await personal.shop_key()):
        EVENTS.emit(txn, *event)
    txn.put(user_key(user.id), await personal.encode(user, user.id))


async def stored_user(store: kvstore.Client, record: kvstore.Record | None) -> StoredUser | None:
    """Return the account of a record, or None if there is none, or if it was erased since the record was read."""
    if record is None:
        return None
    user = await personal_data(store, Service.USERS).decode(User, record.value)
    return StoredUser(user, record.mod_revision) if user.email else None


async def learn_address(store: kvstore.Client, txn: kvstore.Transaction, user_id: int, origin: Origin) -> None:
    """Add the request's IP address to the account's known addresses. Call it if the user has proved to own the account:
    by the password, or by a token from an email."""
    if address_bucket(origin.address) is None:
        return
    record = await txn.get(known_key(user_id))
    known = (
        (await personal_data(store, Service.USERS).decode(KnownAddresses, record.value)).addresses
        if record is not None
        else ()
    )
    write(txn, await known_addresses_puts(store, user_id, known, origin))


async def known_addresses_puts(
    store: kvstore.Client, user_id: int, known: tuple[str, ...], origin: Origin
) -> list[kvstore.Put]:
    """Return the write that adds the request's address to `known`, or none if nothing changes."""
    address = address_bucket(origin.address)
    if address is None or known[:1] == (address,):
        return []
    others = [one for one in known if one != address]
    newest = KnownAddresses((address, *others[: _KNOWN_MAX - 1]))
    return [kvstore.Put(known_key(user_id), await personal_data(store, Service.USERS).encode(newest, user_id))]


async def _counts(store: kvstore.Client, name: str, origin: Origin, known: tuple[str, ...]) -> list[AttemptCounter]:
    address = await address_name(store, origin.address)
    if address is None:
        return [AttemptCounter(SIGN_IN_ACCOUNT, name)]
    counts = [AttemptCounter(SIGN_IN_PAIR, f"{name}/{address}"), AttemptCounter(SIGN_IN_ADDRESS, address)]
    if address_bucket(origin.address) not in known:
        counts.append(AttemptCounter(SIGN_IN_ACCOUNT, name))
    return counts


def no_account() -> Problem:
    return Problem("not_found", "The account is no longer there")


def wrong_password(pointer: str) -> Problem:
    return field_problem(pointer, "wrong_password", "This is not the account's password", problem="wrong_password")


def _wrong_credentials() -> Problem:
    return Problem(
        "wrong_credentials",
        "Check both, or register",
        headers={"WWW-Authenticate": 'Bearer error="invalid_token"'},
    )
