"""Account registration, sign-in, and profile, password and role changes.

An account consists of one record and three index entries (see `records.py`). They are written in one transaction, which
also checks that the email is unused, so concurrent registrations cannot share an email.

Passwords are hashed outside transactions. The transaction then checks that the verified password is still current.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec
import structlog

import kvstore
from services.contracts.email_addresses import clean_email
from services.shared.auth.tokens import Caller, Role
from services.shared.events.records import suspend_subscriptions
from services.shared.problems import Problem
from services.shared.store.audit_log import OPERATOR, AuditLog, Origin
from services.shared.store.ids import IdGenerator
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import record_of, write
from services.users.audit_log import Action
from services.users.authentication.credentials import (
    AccountSnapshot,
    AuthenticatedUser,
    Credentials,
    decode_stored_user,
    known_address_writes,
    read_user,
    snapshot_reads,
    write_user,
    wrong_password,
)
from services.users.authentication.passwords import Passwords
from services.users.authentication.second_factor import SecondFactors, remove_second_factor
from services.users.authentication.sessions import SessionGrant, Sessions
from services.users.email_index import email_key, read_email_owner
from services.users.email_jobs import NOTICE_PASSWORD, queue_email
from services.users.public_events import account_created
from services.users.records import (
    EVENTS,
    StoredUser,
    User,
    erased_key,
    newest_key,
    role_key,
    role_prefix,
    user_key,
)
from services.users.throttle import REGISTRATION, AttemptCounter, Throttle, ip_subject

# An attempt fails only on an id collision or a concurrent change to the account, so eight are plenty.
_ATTEMPTS_MAX: Final = 8

log = structlog.get_logger("services.users")


class Accounts:
    """Creates accounts, signs users in, and updates profiles and passwords. Use one instance per process."""

    def __init__(
        self,
        store: kvstore.Client,
        passwords: Passwords,
        credentials: Credentials,
        factors: SecondFactors,
        sessions: Sessions,
        throttle: Throttle,
        audit: AuditLog,
        clock_ms: Callable[[], int],
    ) -> None:
        self._store = store
        self._passwords = passwords
        self._credentials = credentials
        self._factors = factors
        self._sessions = sessions
        self._throttle = throttle
        self._audit = audit
        self._clock_ms = clock_ms
        self._ids = IdGenerator(clock_ms)

    async def register(
        self,
        email: str,
        password: str,
        name: str,
        age: int,
        origin: Origin,
        role: Role = Role.CUSTOMER,
        language: str = "",
    ) -> User:
        """Create an account.

        Only the operator registers staff and admins, so their emails count as confirmed. Raises `Problem`:
        `email_taken`, `common_password`, `invalid_body`, `registration_throttled`.
        """
        email = clean_email(email)
        address = await ip_subject(self._store, origin.address)
        counters = [AttemptCounter(REGISTRATION, address)] if address else []
        await self._throttle.count_attempt("registration_throttled", counters)
        # Hash the password even if the email is taken, so that timing does not reveal whether an account exists.
        password_hash = await self._passwords.hash_new(password, email)
        details = {} if role is Role.CUSTOMER else {"role": role.value}
        for _ in range(_ATTEMPTS_MAX):
            now = self._clock_ms()
            user = User(
                self._ids.next(),
                email,
                name,
                age,
                role,
                password_hash,
                now,
                password_changed_ms=now,
                is_password_from_email_owner=role is not Role.CUSTOMER,
                chosen_language=language,
            )
            index_key = await email_key(self._store, email)
            result = await self._store.txn(
                compare=account_absent(user, index_key),
                success=[
                    *await account_puts(self._store, user, index_key),
                    *await self._audit.puts(Action.REGISTERED, origin, user.id, details),
                ],
                failure=[kvstore.Range(index_key)],
            )
            if result.succeeded:
                return user
            personal_data(self._store, Service.USERS).forget(user.id)
            if any(record_of(range_result) is not None for range_result in result.ranges):
                raise Problem("email_taken", "Sign in, or register with another email")
        raise RuntimeError(f"no unused user id found after {_ATTEMPTS_MAX} attempts")

    async def sign_in(
        self,
        email: str,
        password: str,
        origin: Origin,
        charge_write: Callable[[int, Role], None],
        code: str | None = None,
    ) -> SessionGrant:
        """Verify the credentials and start a session.

        `charge_write` is called once the password is verified, and may raise to reject the sign-in. Without it,
        successful sign-ins could flood the audit log, because the throttle limits only failed ones.

        Raises `Problem`: `wrong_credentials` or `sign_in_throttled`, or, if the password is correct, `account_blocked`,
        `code_required` or `wrong_code`.
        """
        for _ in range(_ATTEMPTS_MAX):
            authenticated = await self._credentials.check(email, password, origin)
            try:
                charge_write(authenticated.user.id, authenticated.user.role)
                if authenticated.user.is_blocked:
                    await self._audit.append(Action.SIGN_IN_BLOCKED, origin, authenticated.user.id)
                    raise Problem("account_blocked", "Contact the shop for details")
                await self._factors.check(authenticated.user, code, origin)
                # Upgrade hashes that use outdated parameters.
                is_outdated = self._passwords.needs_rehash(authenticated.user.password_hash)
                new_hash = await self._passwords.hash(password) if is_outdated else ""
                grant = await self._commit_sign_in(authenticated, new_hash, origin)
            except Problem:
                await self._credentials.undo_increments(authenticated)
                raise
            if grant is not None:
                return grant
            await self._credentials.undo_increments(authenticated)
        raise Problem("contended", "The account was modified concurrently; try again")

    async def _commit_sign_in(
        self, authenticated: AuthenticatedUser, new_hash: str, origin: Origin
    ) -> SessionGrant | None:
        """Commit a sign-in in one request, provided that the records read before the password check are unchanged.

        On a conflict, the same request re-reads them for a retry. Return None, without writing, if the account has
        since been erased or blocked, or its password or second factor has changed.
        """
        user_id = authenticated.user.id
        snapshot = authenticated.snapshot
        increments = list(authenticated.increments)
        for attempt in range(1, _ATTEMPTS_MAX + 1):
            stored = snapshot.stored
            if (
                stored is None
                or stored.user.is_blocked
                or stored.user.password_hash != authenticated.user.password_hash
            ):
                return None
            if stored.user.second_factor_ms != authenticated.user.second_factor_ms:
                return None
            prepared = await self._sessions.prepare(stored.user, snapshot.sessions.records, origin)
            details = {"session": prepared.grant.session_id}
            now = self._clock_ms()
            success: list[kvstore.Operation] = [
                *prepared.operations,
                *(increment.undo_put(now) for increment in increments),
                *await known_address_writes(self._store, user_id, snapshot.addresses, origin),
                *await self._audit.puts(Action.SIGNED_IN, origin, user_id, details),
            ]
            if authenticated.account_ip_counter is not None:
                success.append(kvstore.Delete(authenticated.account_ip_counter.key))
            if new_hash:
                rehashed = msgspec.structs.replace(stored.user, password_hash=new_hash)
                value = await personal_data(self._store, Service.USERS).encode(rehashed, user_id)
                success.append(kvstore.Put(user_key(user_id), value))
            result = await self._store.txn(
                compare=[*snapshot.preconditions(user_id), *(increment.unchanged for increment in increments)],
                success=success,
                failure=[*snapshot_reads(user_id), *(kvstore.Range(increment.counter.key) for increment in increments)],
            )
            if result.succeeded:
                self._sessions.mark_revoked(prepared.ended)
                if new_hash:
                    log.info("rehashed", user=user_id)
                return prepared.grant
            read_count = len(snapshot_reads(user_id))
            snapshot = await AccountSnapshot.from_results(self._store, user_id, result.ranges[:read_count])
            reloaded = [
                increment.with_record(record_of(record))
                for increment, record in zip(increments, result.ranges[read_count:], strict=True)
            ]
            increments = [increment for increment in reloaded if increment is not None]
            await self._store.wait_for_others(attempt)
        raise Problem("contended", "The account was modified concurrently; try again")

    async def read(self, user_id: int) -> StoredUser | None:
        return await decode_stored_user(self._store, await self._store.get(user_key(user_id)))

    async def change_profile(
        self,
        user_id: int,
        name: str | None,
        age: int | None,
        origin: Origin,
        check_revision: Callable[[int], None],
        language: str | None = None,
    ) -> StoredUser:
        """Update the fields that are not None. `check_revision` receives the revision to be replaced, and may raise."""
        fields: dict[str, Any] = {"name": name, "age": age, "chosen_language": language}
        changes = {field: value for field, value in fields.items() if value is not None}

        async def body(txn: kvstore.Transaction) -> tuple[User, kvstore.Transaction]:
            stored = await read_user(self._store, txn, user_id)
            check_revision(stored.revision)
            user = msgspec.structs.replace(stored.user, **changes)
            await write_user(self._store, txn, user)
            write(txn, await self._audit.puts(Action.PROFILE_CHANGED, origin, user_id))
            return user, txn

        user, txn = await self._store.run_transaction(body)
        assert txn.result is not None
        return StoredUser(user, txn.result.revision)

    async def change_password(
        self, caller: Caller, old_password: str, new_password: str, origin: Origin
    ) -> SessionGrant:
        """Set a new password and return a new session.

        All existing sessions are revoked, including the caller's, in case its tokens were copied. Raises `Problem`:
        `wrong_password`, `sign_in_throttled`, `common_password`.
        """
        authenticated = await self._credentials.confirm(caller.user_id, old_password, origin, "/old_password")
        password_hash = await self._passwords.hash_new(new_password, authenticated.user.email, "/new_password")

        async def body(txn: kvstore.Transaction) -> tuple[SessionGrant, list[str]]:
            stored = await read_user(self._store, txn, caller.user_id)
            if not self._credentials.revalidate(txn, authenticated, stored):
                raise wrong_password("/old_password")  # the password was changed concurrently
            grant = await self._sessions.create_replacement(txn, stored.user, caller, origin)
            action = Action.PASSWORD_CHANGED
            keep = grant.session_id
            return grant, await self.set_password(txn, stored.user, password_hash, action, origin, keep=keep)

        grant, revoked_ids = await self._store.run_transaction(body)
        self._sessions.mark_revoked(revoked_ids)
        return grant

    async def set_password(
        self,
        txn: kvstore.Transaction,
        user: User,
        password_hash: str,
        action: Action,
        origin: Origin,
        *,
        actor: int | None = None,
        keep: str = "",
    ) -> list[str]:
        """Set a password within `txn`, revoke all access except session `keep`, and return the revoked session ids.

        `actor` defaults to the account's owner.
        """
        updated_user = msgspec.structs.replace(user, password_hash=password_hash, password_changed_ms=self._clock_ms())
        await write_user(self._store, txn, updated_user)
        queue_email(txn, NOTICE_PASSWORD, user.id, origin.language)
        write(txn, await self._audit.puts(action, origin, user.id, actor=actor))
        return await self._sessions.revoke_all(txn, user.id, keep)

    async def ensure(self, email: str, password: str, name: str, age: int, role: Role) -> User:
        """Create an account, or unblock the existing one and overwrite its name, age, password and role."""
        try:
            return await self.register(email, password, name, age, OPERATOR, role)
        except Problem as problem:
            if problem.code != "email_taken":
                raise
        password_hash = await self._passwords.hash(password)

        index_key = await email_key(self._store, email)

        async def body(txn: kvstore.Transaction) -> tuple[User, list[str]]:
            owner = await read_email_owner(txn, index_key)
            if owner is None:
                raise Problem("contended", "The account has just been erased; run the command again")
            before = (await read_user(self._store, txn, owner)).user
            user = msgspec.structs.replace(
                before, name=name, age=age, is_blocked=False, blocked_reason="", is_password_from_email_owner=True
            )
            user = await assign_role(txn, user, role)
            action = Action.PASSWORD_CHANGED
            revoked_ids = await self.set_password(txn, user, password_hash, action, OPERATOR, actor=0)
            if before.role is not role:
                details = {"from": before.role.value, "to": role.value}
                write(txn, await self._audit.puts(Action.ROLE_CHANGED, OPERATOR, user.id, details, actor=0))
            return user, revoked_ids

        user, revoked_ids = await self._store.run_transaction(body)
        self._sessions.mark_revoked(revoked_ids)
        return user


def account_absent(user: User, index_key: bytes) -> list[kvstore.Compare]:
    return [
        kvstore.absent(index_key),
        kvstore.absent(user_key(user.id)),
        kvstore.absent(erased_key(Service.USERS, user.id)),
    ]


async def account_puts(store: kvstore.Client, user: User, index_key: bytes) -> list[kvstore.Operation]:
    codec = personal_data(store, Service.USERS)
    return [
        *await codec.new_key(user.id),
        kvstore.Put(user_key(user.id), await codec.encode(user, user.id)),
        kvstore.Put(index_key, b"%d" % user.id),
        kvstore.Put(newest_key(user.id), b""),
        kvstore.Put(role_key(user.role, user.id), b""),
        EVENTS.append(account_created(user)),
    ]


async def assign_role(txn: kvstore.Transaction, user: User, role: Role) -> User:
    """Update the role index within `txn` and return the updated user, which the caller must save.

    A demoted admin's subscriptions are suspended. Raises `Problem` `last_admin` if no admin would remain, even if two
    admins demote each other concurrently.
    """
    if user.role is role:
        return user
    if user.role is Role.ADMIN:
        admins = await txn.range(prefix=role_prefix(Role.ADMIN), limit=2, keys_only=True)
        if admins.count < 2:
            raise Problem("last_admin", "Make someone else an admin first")
        await suspend_subscriptions(txn, Service.USERS, lambda grant: grant.may_belong_to(user.id))
    if role is Role.CUSTOMER:
        user = remove_second_factor(txn, user)
    txn.delete(role_key(user.role, user.id))
    txn.put(role_key(role, user.id), b"")
    return msgspec.structs.replace(user, role=role)
