"""Export and erasure of a user's data (the GDPR's rights of access and erasure).

Erasure
1. One transaction deletes the customer's key (`services/shared/store/personal_data.py`). All data that was encrypted
   with it becomes unreadable, including any copies (crypto-shredding). The transaction also deletes the account, its
   index entries, sessions, addresses and emailed tokens. It creates `users/erased-user/{id}`, so that the id is never
   used again.
2. A durable job deletes the IP addresses and user agents that are stored with the account's entries in the audit
   log. The entries stay, because they name the person by id only.
3. The same transaction writes the event `account.erased`. The erasure is complete when the order service has
   acknowledged it (`orders_service.py`). Orders stay, and a job of that service removes the person's data from them. An
   unfinished order keeps its delivery address until it has arrived or ended, but at most for `Retention.orders_s`.

The ledger of store credit stays, because it is bookkeeping and names the person by id only (`credit.py`).

A guest has no account. If an admin erases one, this service notes only the ids of the orders, and writes the event
`guest.erased` for each. The order service reports each order whose contact data was erased, for whatever reason. That
id is noted too, with the event `contact.erased`.

After a restore, the accounts and guests that were erased since the backup are erased again: see `erased_list.py`.

Two things disappear a little later. Counters of attempts name the account by a hash of its email, and live for up to
three hours. If the mailer fails, a former email stays for up to a week, but nobody can decrypt it.

Deleted data stays in the store's old MVCC versions and Raft log until these are compacted, and in old backups. The
deployment says how long that takes (`Retention`). The response to an erasure has the date by which all copies are gone,
and a second date for the addresses of unfinished orders, and for the hidden proofs of paid ones.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgspec
from msgspec import Struct

import kvstore
from kvstore.unstable import JobRun
from services.contracts import events
from services.contracts.credit import BalanceBody
from services.contracts.email_addresses import normalise_email
from services.contracts.orders import CLAIM_MS
from services.contracts.users import AccountForStaffBody, AddressBody, SessionExport
from services.shared.api.audit_api import AuditReader
from services.shared.api.paging import PageQuery
from services.shared.auth.tokens import TOKEN_AGE_MAX_S, Role
from services.shared.problems import Problem
from services.shared.store.audit_log import OPERATOR, AuditLog, Change, Origin, StaffRequest
from services.shared.store.ids import Timestamp, timestamp
from services.shared.store.owners import Service
from services.shared.store.personal_data import PersonalData, customer_key, personal_data
from services.shared.store.records import body_of, write
from services.shared.work import jobs
from services.users.audit_log import Action, ActivityBody, read_activity
from services.users.authentication.credentials import Credentials, read_user, wrong_password
from services.users.authentication.sessions import Sessions, check_session
from services.users.credit import CreditLedger
from services.users.email_index import email_key, remove_email
from services.users.erasure.retention import Retention
from services.users.records import (
    CORRECTED_CONTACTS,
    ERASED_CONTACTS,
    ERASED_ORDERS,
    EVENTS,
    Address,
    EmailChange,
    EmailedToken,
    ErasedUser,
    KnownAddresses,
    Session,
    User,
    addresses_of,
    decode_erased,
    email_change_key,
    emailed_of,
    encode,
    erased_key,
    known_key,
    newest_key,
    role_key,
    second_factor_key,
    secured_key,
    sessions_of,
    user_key,
)
from services.users.throttle import Count, counts_of

FORGET_KIND: Final = "users.forget-activity"

# An export has only the newest entries, so that it stays below a few megabytes. /v1/users/me/activity has all.
ACTIVITY_MAX: Final = 5000
_BATCH: Final = 100

Check = Callable[[kvstore.Transaction], Awaitable[None]]


class MailedExport(Struct, frozen=True):
    purpose: str
    email: str
    created_at: Timestamp
    expires_at: Timestamp


class AttemptsExport(Struct, frozen=True):
    """A counter of attempts to sign in or to get emails. `address` is where they came from; empty means from all
    addresses. `level` is the count at `last_at`, and sinks with time. The next attempt is allowed at `next_at`."""

    rule: str
    address: str
    level: float
    last_at: Timestamp
    next_at: Timestamp


class AccountExport(AccountForStaffBody, frozen=True):
    password_changed_at: Timestamp


class ExportBody(Struct, frozen=True):
    """All data about you. If `activity_is_complete` is false, `/v1/users/me/activity` has more entries. The password
    and the tokens are left out, because the service only has hashes of them. So is the secret of a second factor.
    `/v1/users/me/credit-entries` has the statement of the store credit."""

    exported_at: Timestamp
    account: AccountExport
    addresses: list[AddressBody]
    sessions: list[SessionExport]
    known_addresses: list[str]
    waiting_email: str | None
    mailed: list[MailedExport]
    attempts: list[AttemptsExport]
    activity: list[ActivityBody]
    activity_is_complete: bool
    store_credit: list[BalanceBody]


class Erasure:
    """Exports and erases accounts. Make one per process."""

    def __init__(
        self,
        store: kvstore.Client,
        credentials: Credentials,
        sessions: Sessions,
        audit: AuditLog,
        log: AuditReader,
        retention: Retention,
        clock_ms: Callable[[], int],
    ) -> None:
        self._store = store
        self._credentials = credentials
        self._sessions = sessions
        self._audit = audit
        self._log = log
        self._retention = retention
        self._clock_ms = clock_ms

    async def export(self, user_id: int, origin: Origin, by: StaffRequest | None = None) -> ExportBody:
        """Return all data about a user: activity and credit as they are now, everything else as it was at one
        revision. `by` is the request of an admin who exports for the user. Raises `Problem` `not_found`."""
        async with self._store.transaction() as txn:
            if by is not None:
                await check_session(txn, by.user_id, by.session_id)
            user = (await read_user(self._store, txn, user_id)).user
            addresses = await txn.range(prefix=addresses_of(user_id))
            sessions = await txn.range(prefix=sessions_of(user_id))
            mailed = await txn.range(prefix=emailed_of(user_id))
            known = await txn.get(known_key(user_id))
            waiting = await txn.get(email_change_key(user_id))
            counts = await counts_of(self._store, txn, normalise_email(user.email), user_id)
        activity, is_complete = await self._activity(user_id)
        if by is None:
            await self._audit.append(Action.EXPORTED, origin, user_id)
        else:
            await self._store.txn(success=await self._entry(Action.EXPORTED, origin, user_id, by))
        personal = personal_data(self._store, Service.USERS)
        return ExportBody(
            timestamp(self._clock_ms()),
            body_of(AccountExport, user, password_changed_at=timestamp(user.password_changed_ms or user.created_ms)),
            [body_of(AddressBody, one) for one in await personal.decode_all(Address, _values(addresses))],
            [body_of(SessionExport, one) for one in await personal.decode_all(Session, _values(sessions))],
            list((await personal.decode(KnownAddresses, known.value)).addresses) if known is not None else [],
            (await personal.decode(EmailChange, waiting.value)).email if waiting is not None else None,
            [body_of(MailedExport, one) for one in await personal.decode_all(EmailedToken, _values(mailed))],
            [_attempts_export(count) for count in counts],
            activity,
            is_complete,
            (await CreditLedger(self._store, self._clock_ms).balances(user_id)).balances,
        )

    async def _entry(self, action: Action, origin: Origin, user_id: int, by: StaffRequest | None) -> list[kvstore.Put]:
        """Return the writes of an entry in the audit log. `by` is None if the user has acted."""
        if by is None:
            return await self._audit.puts(action, origin, user_id)
        return await self._audit.puts(action, by.origin, user_id, actor=by.user_id, target=by.target)

    async def _activity(self, user_id: int) -> tuple[list[ActivityBody], bool]:
        entries: list[ActivityBody] = []
        cursor: str | None = None
        for _ in range(ACTIVITY_MAX // _BATCH):
            page = await read_activity(self._log, PageQuery(limit=_BATCH, starting_after=cursor), user_id)
            entries += page.data
            cursor = page.next_cursor
            if cursor is None:
                break
        return entries, cursor is None

    async def erase(self, user_id: int, password: str, origin: Origin) -> ErasedUser:
        """Erase an account. Raises `Problem`: `wrong_password`, `sign_in_throttled`, `admin_account`, `not_found`."""
        checked = await self._credentials.confirm(user_id, password, origin, "/password")

        async def body(txn: kvstore.Transaction) -> tuple[ErasedUser, list[str]]:
            stored = await read_user(self._store, txn, user_id)
            user = stored.user
            if not self._credentials.still_holds(txn, checked, stored):
                raise wrong_password("/password")
            if user.role is Role.ADMIN:
                raise Problem("admin_account", "Have another admin take the role away first")
            return await self._erase(txn, user, origin)

        return await self._erased(await self._store.run_transaction(body))

    async def erase_for(self, user_id: int, by: StaffRequest, check: Check) -> ErasedUser:
        """Erase an account as an admin. `check` lets the transaction succeed only while the admin may do that. Raises
        `Problem`: `admin_account`, `not_found`, and those of `check`."""

        async def body(txn: kvstore.Transaction) -> tuple[ErasedUser, list[str]]:
            await check(txn)
            user = (await read_user(self._store, txn, user_id)).user
            if user.role is Role.ADMIN:
                raise Problem("admin_account", "Take the role away first")
            return await self._erase(txn, user, by.origin, by)

        return await self._erased(await self._store.run_transaction(body))

    async def erase_again(self, user_id: int, unlocked: PersonalData) -> None:
        """Repeat an erasure that a restore has undone. `unlocked` can read the account. If the backup is older than the
        account, the order service may still know the customer. So the event is written in any case."""

        async def body(txn: kvstore.Transaction) -> tuple[ErasedUser, list[str]]:
            if (mark := await txn.get(erased_key(Service.USERS, user_id))) is not None:
                return decode_erased(mark.value), []  # another process won the race
            record = await txn.get(user_key(user_id))
            if record is None:
                return self._announce(txn, user_id), []
            return await self._erase(txn, await unlocked.decode(User, record.value), OPERATOR)

        await self._erased(await self._store.run_transaction(body))

    async def erase_guest(self, order_ids: Sequence[int], by: StaffRequest, check: Check) -> None:
        """Erase the guest of these orders as an admin. `check` is that of `erase_for`. Raises what it raises."""
        ids = sorted(set(order_ids))

        async def body(txn: kvstore.Transaction) -> None:
            await check(txn)
            write(txn, await self._audit.staff_puts(by, Change(after={"order_ids": ids})))
            for order_id in ids:
                await self._announce_guest(txn, order_id)

        await self._store.run_transaction(body)

    async def erase_guest_again(self, order_id: int) -> None:
        """Repeat the erasure of a guest's order that a restore has undone."""
        await self._store.run_transaction(lambda txn: self._announce_guest(txn, order_id))

    async def note_contacts(self, order_ids: Sequence[int], corrected: Sequence[events.ContactCorrected] = ()) -> None:
        """Write the marker and the event for each erased or corrected contact that has no marker yet."""

        async def body(txn: kvstore.Transaction) -> None:
            for order_id in sorted(set(order_ids)):
                mark = b"%b%d" % (ERASED_CONTACTS, order_id)
                if await txn.get(mark) is None:
                    txn.put(mark, b"")
                    EVENTS.emit(txn, events.CONTACT_ERASED, events.order(order_id), {"order_id": order_id})
            for data in corrected:
                mark = b"%b%d/%d" % (CORRECTED_CONTACTS, data.order_id, data.corrected_ms)
                if await txn.get(mark) is None:
                    txn.put(mark, b"")
                    EVENTS.emit(txn, events.CONTACT_CORRECTED, events.order(data.order_id), msgspec.to_builtins(data))

        await self._store.run_transaction(body)

    async def _announce_guest(self, txn: kvstore.Transaction, order_id: int) -> None:
        """Write the marker and the event for an order of an erased guest within `txn`, unless the marker exists."""
        mark = b"%b%d" % (ERASED_ORDERS, order_id)
        if await txn.get(mark) is None:
            txn.put(mark, b"")
            data = events.GuestErased(order_id, self._clock_ms() + self._retention.orders_s * 1000)
            EVENTS.emit(txn, events.GUEST_ERASED, events.order(order_id), msgspec.to_builtins(data))

    async def _erase(
        self, txn: kvstore.Transaction, user: User, origin: Origin, by: StaffRequest | None = None
    ) -> tuple[ErasedUser, list[str]]:
        """Erase an account within `txn`. Returns also the ids of the revoked sessions."""
        user_id = user.id
        ended = await self._sessions.revoke_all(txn, user_id)
        await remove_email(txn, await email_key(self._store, user.email), user_id)
        for key in (
            customer_key(Service.USERS, user_id),
            user_key(user_id),
            newest_key(user_id),
            role_key(user.role, user_id),
            known_key(user_id),
            secured_key(user_id),
            second_factor_key(user_id),
        ):
            txn.delete(key)
        await txn.delete_range(prefix=addresses_of(user_id))
        write(txn, [jobs.put(Service.USERS, FORGET_KIND, str(user_id), user=user_id)])
        nowhere = Origin("", "", origin.request_id)
        write(txn, await self._entry(Action.ERASED, nowhere, user_id, by))
        return self._announce(txn, user_id), ended

    def _announce(self, txn: kvstore.Transaction, user_id: int) -> ErasedUser:
        """Write the marker and the event of an erasure within `txn`."""
        now = self._clock_ms()
        # Until then, an access token from before may still have the order service store a cart or an address.
        last_copy_ms = now + int(TOKEN_AGE_MAX_S * 1000)
        orders_by_ms = last_copy_ms + self._retention.orders_s * 1000
        free_by_ms, orders_free_by_ms = map(self._retention.free_by_ms, (last_copy_ms, orders_by_ms + CLAIM_MS))
        erased = ErasedUser(user_id, now, free_by_ms, orders_free_by_ms)
        txn.put(erased_key(Service.USERS, user_id), encode(erased))
        data = msgspec.to_builtins(events.AccountErased(user_id, last_copy_ms, orders_by_ms))
        EVENTS.emit(txn, events.ACCOUNT_ERASED, events.account(user_id), data)
        return erased

    async def _erased(self, result: tuple[ErasedUser, list[str]]) -> ErasedUser:
        erased, ended = result
        personal_data(self._store, Service.USERS).forget(erased.id)
        self._sessions.forget(ended)
        return erased

    async def forget_activity(self, run: JobRun) -> None:
        """Delete the user's IP addresses and user agents from beside the audit log. This handles the durable job
        after an erasure, and may run twice."""
        await self._log.erase_origins(int(run.job.arguments["user"]))
        await run.finish()


def _values(found: kvstore.RangeResult) -> list[bytes]:
    return [record.value for record in found.records]


def _attempts_export(count: Count) -> AttemptsExport:
    attempts = count.attempts
    return AttemptsExport(
        count.rule, count.address, round(attempts.level, 3), timestamp(attempts.at_ms), timestamp(attempts.next_ms)
    )
