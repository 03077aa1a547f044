"""Password resets and email changes, both confirmed by an emailed token.

Anyone can request a reset for any email. To prevent account enumeration, a request performs the same reads and writes
and gets the same response whether or not the account exists. Only the worker loads the account. Tokens are single-use,
expire after half an hour and are revoked by `Sessions.revoke_all`.

An attacker may register with a victim's email. Once the victim resets the password, the attacker loses all access and
the email counts as confirmed.

Confirming a new email requires a session as well as the token. Otherwise a mistyped address would hand the account to
someone else.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

import kvstore
from services.contracts.email_addresses import clean_email, normalise_email
from services.shared.auth.tokens import Caller
from services.shared.problems import Problem, field_problem
from services.shared.store.audit_log import AuditLog, Origin
from services.shared.store.ids import parse_id
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import revision_of, write
from services.users.accounts.accounts import Accounts
from services.users.audit_log import Action
from services.users.authentication.credentials import (
    Credentials,
    decode_stored_user,
    read_user,
    remember_address,
    write_user,
    wrong_password,
)
from services.users.authentication.passwords import Passwords
from services.users.authentication.sessions import Sessions, check_session
from services.users.email_index import email_key, find_account, read_email_owner, remove_email
from services.users.email_jobs import (
    CONFIRM_EMAIL,
    EMAIL_CHANGE_TTL_S,
    RESET,
    VERIFY_EMAIL,
    email_job,
    notice_to_former_email,
    queue_email,
    split_token,
)
from services.users.public_events import email_changed
from services.users.records import (
    EVENTS,
    NOBODY,
    EmailChange,
    EmailedToken,
    User,
    email_change_key,
    emailed_token_key,
    revocation_key,
    user_key,
)
from services.users.throttle import (
    EMAILS_PER_ACCOUNT,
    EMAILS_PER_IP,
    SIGN_INS_PER_ACCOUNT_IP,
    AttemptCounter,
    Throttle,
    account_subject,
    ip_subject,
    mailbox_subject,
    reset_subject,
)


class Recovery:
    def __init__(
        self,
        store: kvstore.Client,
        passwords: Passwords,
        credentials: Credentials,
        accounts: Accounts,
        sessions: Sessions,
        throttle: Throttle,
        audit: AuditLog,
        clock_ms: Callable[[], int],
    ) -> None:
        self._store = store
        self._passwords = passwords
        self._credentials = credentials
        self._accounts = accounts
        self._sessions = sessions
        self._throttle = throttle
        self._audit = audit
        self._clock_ms = clock_ms

    async def request_reset(self, email: str, origin: Origin) -> None:
        """Queue a password reset email. Raises `Problem` `mail_throttled`, whether or not the account exists."""
        await self._throttle_email(origin, await reset_subject(self._store, email))
        user_id = await find_account(self._store, email) or NOBODY
        revocation_revision = revision_of(await self._store.get(revocation_key(user_id)))
        puts = await self._audit.puts(Action.RESET_REQUESTED, origin, user_id, actor=NOBODY)
        await self._store.txn(success=[email_job(RESET, user_id, origin.language, revocation_revision), *puts])

    async def reset(self, token: str, new_password: str, origin: Origin) -> None:
        """Set a new password, and revoke all sessions. Raises `Problem`: `invalid_mail_token`, `common_password`."""
        user_id, key = _parse_token(token)
        # Check the token first, so that forged tokens cannot trigger a 25 ms password hash.
        async with self._store.transaction() as read_txn:
            await self._check_token(read_txn, user_id, key, RESET)
            owner = await self._token_owner(read_txn, user_id)
        password_hash = await self._passwords.hash_new(new_password, owner.email)

        async def body(txn: kvstore.Transaction) -> list[str]:
            await self._check_token(txn, user_id, key, RESET)
            user = msgspec.structs.replace(
                await self._token_owner(txn, user_id), is_password_from_email_owner=True, is_email_verified=True
            )
            await remember_address(self._store, txn, user_id, origin)
            address = await ip_subject(self._store, origin.address)
            if address is not None:
                name = await account_subject(self._store, normalise_email(user.email))
                txn.delete(AttemptCounter(SIGN_INS_PER_ACCOUNT_IP, f"{name}/{address}").key)
            return await self._accounts.set_password(txn, user, password_hash, Action.PASSWORD_RESET, origin)

        self._sessions.mark_revoked(await self._store.run_transaction(body))

    async def request_email_change(self, user_id: int, password: str, email: str, origin: Origin) -> None:
        """Queue a confirmation email to the new address, replacing any unconfirmed change. Raises `Problem`."""
        email = clean_email(email)
        authenticated = await self._credentials.confirm(user_id, password, origin, "/password")
        # Limit by both requester and recipient. The recipient's counter is separate from the one for password resets,
        # because this email cannot help them recover an account.
        mailbox = await mailbox_subject(self._store, email)
        await self._throttle_email(origin, f"user-{user_id}", f"to-{mailbox}")

        async def body(txn: kvstore.Transaction) -> None:
            if not self._credentials.revalidate(txn, authenticated, await read_user(self._store, txn, user_id)):
                raise wrong_password("/password")
            change = EmailChange(email, self._clock_ms())
            value = await personal_data(self._store, Service.USERS).encode(change, user_id)
            txn.put(email_change_key(user_id), value, ttl=EMAIL_CHANGE_TTL_S)
            revocation_revision = revision_of(await txn.get(revocation_key(user_id)))
            queue_email(txn, CONFIRM_EMAIL, user_id, origin.language, revocation_revision)
            write(txn, await self._audit.puts(Action.EMAIL_CHANGE_REQUESTED, origin, user_id))

        await self._store.run_transaction(body)

    async def request_verification(self, user_id: int, origin: Origin) -> None:
        """Queue a verification email to the current address. Raises `Problem`: `mail_throttled`, `not_found`."""
        async with self._store.transaction() as read_txn:
            user = (await read_user(self._store, read_txn, user_id)).user
            revocation_revision = revision_of(await read_txn.get(revocation_key(user_id)))
        mailbox = await mailbox_subject(self._store, user.email)
        await self._throttle_email(origin, f"to-{mailbox}")
        await self._store.txn(success=[email_job(VERIFY_EMAIL, user_id, origin.language, revocation_revision)])

    async def confirm_email(self, caller: Caller, token: str, origin: Origin) -> None:
        """Change the caller's email to the address that received the token, and revoke all other access.

        A verification token only marks the current email as verified. Raises `Problem`: `invalid_mail_token`,
        `email_taken`.
        """
        user_id, key = _parse_token(token)
        if user_id != caller.user_id:
            raise _invalid_token()

        async def body(txn: kvstore.Transaction) -> list[str]:
            await check_session(txn, user_id, caller.session_id)
            stored_token = await self._check_token(txn, user_id, key, CONFIRM_EMAIL, VERIFY_EMAIL)
            user = await self._token_owner(txn, user_id)
            if stored_token.purpose == VERIFY_EMAIL:
                if stored_token.email != user.email:
                    raise _invalid_token()
                txn.delete(key)
                await write_user(self._store, txn, msgspec.structs.replace(user, is_email_verified=True))
                return []
            codec = personal_data(self._store, Service.USERS)
            pending_change = await txn.get(email_change_key(user_id))
            if (
                pending_change is None
                or (await codec.decode(EmailChange, pending_change.value)).email != stored_token.email
            ):
                raise _invalid_token()
            old_key, new_key = [await email_key(self._store, email) for email in (user.email, stored_token.email)]
            if await read_email_owner(txn, new_key) not in (None, user_id):
                raise Problem("email_taken", "Sign in to that account, or choose another email")
            await remove_email(txn, old_key, user_id)
            txn.put(new_key, b"%d" % user_id)
            await write_user(
                self._store,
                txn,
                msgspec.structs.replace(
                    user, email=stored_token.email, is_password_from_email_owner=False, is_email_verified=True
                ),
            )
            former_email = await codec.encode(EmailChange(user.email, self._clock_ms()), user_id)
            write(txn, notice_to_former_email(user_id, former_email, origin.language))
            EVENTS.emit(txn, *await email_changed(self._store, user, stored_token.email))
            write(txn, await self._audit.puts(Action.EMAIL_CHANGED, origin, user_id))
            return await self._sessions.revoke_all(txn, user_id, caller.session_id)

        self._sessions.mark_revoked(await self._store.run_transaction(body))

    async def _throttle_email(self, origin: Origin, *subjects: str) -> None:
        address = await ip_subject(self._store, origin.address)
        counters = [AttemptCounter(EMAILS_PER_ACCOUNT, subject) for subject in subjects]
        counters += [AttemptCounter(EMAILS_PER_IP, address)] if address else []
        await self._throttle.count_attempt("mail_throttled", counters)

    async def _check_token(self, txn: kvstore.Transaction, user_id: int, key: bytes, *purposes: str) -> EmailedToken:
        record = await txn.get(key)
        stored_token = (
            await personal_data(self._store, Service.USERS).decode(EmailedToken, record.value)
            if record is not None
            else None
        )
        if stored_token is None or stored_token.purpose not in purposes or self._clock_ms() >= stored_token.expires_ms:
            raise _invalid_token()
        if stored_token.secured != revision_of(await txn.get(revocation_key(user_id))):
            raise _invalid_token()
        return stored_token

    async def _token_owner(self, txn: kvstore.Transaction, user_id: int) -> User:
        stored = await decode_stored_user(self._store, await txn.get(user_key(user_id)))
        if stored is None:
            raise _invalid_token()
        return stored.user


def _parse_token(token: str) -> tuple[int, bytes]:
    user, token_hash = split_token(token)
    user_id = parse_id(user) if user else None
    if user_id is None:
        raise _invalid_token()
    return user_id, emailed_token_key(user_id, token_hash)


def _invalid_token() -> Problem:
    return field_problem(
        "/token",
        "invalid_mail_token",
        "This token is invalid, already used, more than 30 minutes old or for another account. Request a new email",
        problem="invalid_mail_token",
    )
