"""Export and erasure of user data, for the GDPR's rights of access and erasure.

Erasing an account
1. One transaction deletes the customer's encryption key (`services/shared/store/personal_data.py`), which makes all
   data encrypted with it unreadable, including copies (crypto-shredding). It also deletes the account, its index
   entries, sessions, addresses and emailed tokens, and creates `users/erased-user/{id}` so that the id is never reused.
2. A durable job deletes the IP addresses and user agents attached to the account's audit entries. The entries remain,
   because they identify the person only by id. The same goes for the store credit ledger (`credit.py`).
3. The transaction also emits `account.erased`, and the erasure is complete once the order service acknowledges it
   (`orders_service.py`). That service keeps the orders but removes their personal data. An open order keeps its
   delivery address until it is delivered or closed, for at most `Retention.orders_s`.

Guests have no account, so erasing one only records the order ids and emits `guest.erased` for each. The order service
also reports every order whose contact details it erases, for any reason. These ids are recorded with a `contact.erased`
event.

After a restore, erasures made since the backup are repeated (see `erased_list.py`).

Two kinds of record briefly outlive an erasure. Throttle counters, keyed by a hash of the email, expire within three
hours. If the mailer fails, a former email remains for up to a week, but can no longer be decrypted.

Deleted data also remains in old backups, and in MVCC history and the Raft log until compaction. `Retention` specifies
for how long. The erasure response gives the date by which all copies will be gone, and a second date for the addresses
retained by open and paid orders.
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
from services.contracts.orders import CLAIM_WINDOW_MS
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
    addresses_prefix,
    decode_erased,
    email_change_key,
    emailed_tokens_prefix,
    encode,
    erased_key,
    known_addresses_key,
    newest_key,
    revocation_key,
    role_key,
    second_factor_key,
    sessions_prefix,
    user_key,
)
from services.users.throttle import ExportedCounter, export_counters

FORGET_KIND: Final = "users.forget-activity"

# Keeps an export within a few megabytes. Older entries are available from /v1/users/me/activity.
ACTIVITY_MAX: Final = 5000
_BATCH_SIZE: Final = 100

TransactionGuard = Callable[[kvstore.Transaction], Awaitable[None]]


class MailedExport(Struct, frozen=True):
    purpose: str
    email: str
    created_at: Timestamp
    expires_at: Timestamp


class AttemptsExport(Struct, frozen=True):
    """A rate limit counter for sign-ins or emails.

    `address` is the source IP address, or empty if the counter covers all addresses. `level` is the count at `last_at`,
    and decays over time. The next attempt is allowed at `next_at`.
    """

    rule: str
    address: str
    level: float
    last_at: Timestamp
    next_at: Timestamp


class AccountExport(AccountForStaffBody, frozen=True):
    password_changed_at: Timestamp


class ExportBody(Struct, frozen=True):
    """All data held about you.

    If `activity_is_complete` is false, see `/v1/users/me/activity` for older entries. The store credit statement is at
    `/v1/users/me/credit-entries`. The export omits any second factor secret, as well as passwords and tokens, which are
    stored only as hashes.
    """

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

    async def export(self, user_id: int, origin: Origin, admin: StaffRequest | None = None) -> ExportBody:
        """Return all data about a user. Everything except activity and credit is read at a single revision.

        Pass `admin` when exporting on the user's behalf. Raises `Problem` `not_found`.
        """
        async with self._store.transaction() as txn:
            if admin is not None:
                await check_session(txn, admin.user_id, admin.session_id)
            user = (await read_user(self._store, txn, user_id)).user
            addresses = await txn.range(prefix=addresses_prefix(user_id))
            sessions = await txn.range(prefix=sessions_prefix(user_id))
            tokens = await txn.range(prefix=emailed_tokens_prefix(user_id))
            known_ips = await txn.get(known_addresses_key(user_id))
            email_change = await txn.get(email_change_key(user_id))
            counters = await export_counters(self._store, txn, normalise_email(user.email), user_id)
        activity, is_complete = await self._activity(user_id)
        if admin is None:
            await self._audit.append(Action.EXPORTED, origin, user_id)
        else:
            await self._store.txn(success=await self._audit_puts(Action.EXPORTED, origin, user_id, admin))
        codec = personal_data(self._store, Service.USERS)
        return ExportBody(
            timestamp(self._clock_ms()),
            body_of(AccountExport, user, password_changed_at=timestamp(user.password_changed_ms or user.created_ms)),
            [body_of(AddressBody, address) for address in await codec.decode_all(Address, _values(addresses))],
            [body_of(SessionExport, session) for session in await codec.decode_all(Session, _values(sessions))],
            list((await codec.decode(KnownAddresses, known_ips.value)).addresses) if known_ips is not None else [],
            (await codec.decode(EmailChange, email_change.value)).email if email_change is not None else None,
            [body_of(MailedExport, token) for token in await codec.decode_all(EmailedToken, _values(tokens))],
            [_attempts_export(counter) for counter in counters],
            activity,
            is_complete,
            (await CreditLedger(self._store, self._clock_ms).balances(user_id)).balances,
        )

    async def _audit_puts(
        self, action: Action, origin: Origin, user_id: int, admin: StaffRequest | None
    ) -> list[kvstore.Put]:
        if admin is None:
            return await self._audit.puts(action, origin, user_id)
        return await self._audit.puts(action, admin.origin, user_id, actor=admin.user_id, target=admin.target)

    async def _activity(self, user_id: int) -> tuple[list[ActivityBody], bool]:
        entries: list[ActivityBody] = []
        cursor: str | None = None
        for _ in range(ACTIVITY_MAX // _BATCH_SIZE):
            page = await read_activity(self._log, PageQuery(limit=_BATCH_SIZE, starting_after=cursor), user_id)
            entries += page.data
            cursor = page.next_cursor
            if cursor is None:
                break
        return entries, cursor is None

    async def erase(self, user_id: int, password: str, origin: Origin) -> ErasedUser:
        """Erase an account. Raises `Problem`: `wrong_password`, `sign_in_throttled`, `admin_account`, `not_found`."""
        authenticated = await self._credentials.confirm(user_id, password, origin, "/password")

        async def body(txn: kvstore.Transaction) -> tuple[ErasedUser, list[str]]:
            stored = await read_user(self._store, txn, user_id)
            user = stored.user
            if not self._credentials.revalidate(txn, authenticated, stored):
                raise wrong_password("/password")
            if user.role is Role.ADMIN:
                raise Problem("admin_account", "Ask another admin to revoke your admin role first")
            return await self._erase(txn, user, origin)

        return await self._after_commit(await self._store.run_transaction(body))

    async def erase_as_admin(self, user_id: int, admin: StaffRequest, guard: TransactionGuard) -> ErasedUser:
        """Erase an account. `guard` runs in the transaction to check that the admin is still authorised."""

        async def body(txn: kvstore.Transaction) -> tuple[ErasedUser, list[str]]:
            await guard(txn)
            user = (await read_user(self._store, txn, user_id)).user
            if user.role is Role.ADMIN:
                raise Problem("admin_account", "Revoke the admin role first")
            return await self._erase(txn, user, admin.origin, admin)

        return await self._after_commit(await self._store.run_transaction(body))

    async def erase_again(self, user_id: int, unlocked_codec: PersonalData) -> None:
        """Repeat an erasure that a restore has undone, using `unlocked_codec` to decrypt the account.

        The event is emitted even if the backup predates the account, because the order service may still hold the
        customer's data.
        """

        async def body(txn: kvstore.Transaction) -> tuple[ErasedUser, list[str]]:
            if (marker := await txn.get(erased_key(Service.USERS, user_id))) is not None:
                return decode_erased(marker.value), []  # another process won the race
            record = await txn.get(user_key(user_id))
            if record is None:
                return self._mark_erased(txn, user_id), []
            return await self._erase(txn, await unlocked_codec.decode(User, record.value), OPERATOR)

        await self._after_commit(await self._store.run_transaction(body))

    async def erase_guest(self, order_ids: Sequence[int], admin: StaffRequest, guard: TransactionGuard) -> None:
        """Erase the personal data in a guest's orders. `guard` works as in `erase_as_admin`."""
        ids = sorted(set(order_ids))

        async def body(txn: kvstore.Transaction) -> None:
            await guard(txn)
            write(txn, await self._audit.staff_puts(admin, Change(after={"order_ids": ids})))
            for order_id in ids:
                await self._mark_guest_erased(txn, order_id)

        await self._store.run_transaction(body)

    async def erase_guest_again(self, order_id: int) -> None:
        """Repeat a guest order's erasure that a restore has undone."""
        await self._store.run_transaction(lambda txn: self._mark_guest_erased(txn, order_id))

    async def record_contact_changes(
        self, order_ids: Sequence[int], corrections: Sequence[events.ContactCorrected] = ()
    ) -> None:
        """Write the marker and the event for each erased or corrected contact that has no marker yet."""

        async def body(txn: kvstore.Transaction) -> None:
            for order_id in sorted(set(order_ids)):
                marker = b"%b%d" % (ERASED_CONTACTS, order_id)
                if await txn.get(marker) is None:
                    txn.put(marker, b"")
                    EVENTS.emit(txn, events.CONTACT_ERASED, events.order(order_id), {"order_id": order_id})
            for correction in corrections:
                marker = b"%b%d/%d" % (CORRECTED_CONTACTS, correction.order_id, correction.corrected_ms)
                if await txn.get(marker) is None:
                    txn.put(marker, b"")
                    EVENTS.emit(
                        txn,
                        events.CONTACT_CORRECTED,
                        events.order(correction.order_id),
                        msgspec.to_builtins(correction),
                    )

        await self._store.run_transaction(body)

    async def _mark_guest_erased(self, txn: kvstore.Transaction, order_id: int) -> None:
        marker = b"%b%d" % (ERASED_ORDERS, order_id)
        if await txn.get(marker) is None:
            txn.put(marker, b"")
            data = events.GuestErased(order_id, self._clock_ms() + self._retention.orders_s * 1000)
            EVENTS.emit(txn, events.GUEST_ERASED, events.order(order_id), msgspec.to_builtins(data))

    async def _erase(
        self, txn: kvstore.Transaction, user: User, origin: Origin, admin: StaffRequest | None = None
    ) -> tuple[ErasedUser, list[str]]:
        """Erase an account within `txn`, and return its marker and the revoked session ids."""
        user_id = user.id
        revoked_ids = await self._sessions.revoke_all(txn, user_id)
        await remove_email(txn, await email_key(self._store, user.email), user_id)
        for key in (
            customer_key(Service.USERS, user_id),
            user_key(user_id),
            newest_key(user_id),
            role_key(user.role, user_id),
            known_addresses_key(user_id),
            revocation_key(user_id),
            second_factor_key(user_id),
        ):
            txn.delete(key)
        await txn.delete_range(prefix=addresses_prefix(user_id))
        write(txn, [jobs.put(Service.USERS, FORGET_KIND, str(user_id), user=user_id)])
        anonymous_origin = Origin("", "", origin.request_id)
        write(txn, await self._audit_puts(Action.ERASED, anonymous_origin, user_id, admin))
        return self._mark_erased(txn, user_id), revoked_ids

    def _mark_erased(self, txn: kvstore.Transaction, user_id: int) -> ErasedUser:
        now = self._clock_ms()
        # Until existing access tokens expire, they could still be used to store a cart or address in the order service.
        last_copy_ms = now + int(TOKEN_AGE_MAX_S * 1000)
        orders_deadline_ms = last_copy_ms + self._retention.orders_s * 1000
        free_by_ms, orders_free_by_ms = map(
            self._retention.free_by_ms, (last_copy_ms, orders_deadline_ms + CLAIM_WINDOW_MS)
        )
        erased_user = ErasedUser(user_id, now, free_by_ms, orders_free_by_ms)
        txn.put(erased_key(Service.USERS, user_id), encode(erased_user))
        data = msgspec.to_builtins(events.AccountErased(user_id, last_copy_ms, orders_deadline_ms))
        EVENTS.emit(txn, events.ACCOUNT_ERASED, events.account(user_id), data)
        return erased_user

    async def _after_commit(self, result: tuple[ErasedUser, list[str]]) -> ErasedUser:
        erased_user, revoked_ids = result
        personal_data(self._store, Service.USERS).forget(erased_user.id)
        self._sessions.mark_revoked(revoked_ids)
        return erased_user

    async def forget_activity(self, run: JobRun) -> None:
        """Handle the job that deletes an erased user's IP addresses and user agents from the audit log. Idempotent."""
        await self._log.erase_origins(int(run.job.arguments["user"]))
        await run.finish()


def _values(result: kvstore.RangeResult) -> list[bytes]:
    return [record.value for record in result.records]


def _attempts_export(counter: ExportedCounter) -> AttemptsExport:
    attempts = counter.attempts
    return AttemptsExport(
        counter.rule, counter.address, round(attempts.level, 3), timestamp(attempts.at_ms), timestamp(attempts.next_ms)
    )
