"""Account administration. Staff can look up accounts, and admins can change roles and block accounts.

An admin must be demoted before being blocked or erased, and the last admin cannot be demoted, so at least one admin can
always sign in. Changing a role or blocking an account revokes all its sessions. The order service is notified by an
event, and the response reports whether that event was acknowledged (see `orders_service.py`).

Each change commits only if the admin's session is still valid, so a demoted admin cannot act with an old token.

Because anyone can register with any email, only accounts with a confirmed email can be promoted. Confirmation means
that the mailbox's owner set the password, which signed everyone else out.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Annotated, Final

import msgspec
import structlog
from msgspec import Meta

import kvstore
from services.shared.api.paging import Page, PageQuery, read_page
from services.shared.auth.tokens import Role
from services.shared.problems import Problem, parameter_problem
from services.shared.store.audit_log import AuditLog, StaffRequest
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import write
from services.shared.store.sealing import Unreadable
from services.users.accounts.accounts import move_role
from services.users.audit_log import Action
from services.users.authentication.credentials import Checked, Credentials, read_user, write_user
from services.users.authentication.second_factor import SecondFactors
from services.users.authentication.sessions import Sessions, check_session
from services.users.email_index import find_account
from services.users.records import (
    NEWEST,
    User,
    roles_of,
    user_key,
    user_of_index,
)

# Least privileged first.
_BY_RIGHTS: Final = (Role.CUSTOMER, Role.STAFF, Role.ADMIN)

Emails = Annotated[str, Meta(min_length=1, max_length=254, description="Find the account with this email.")]

log = structlog.get_logger("services.users")


class UsersQuery(PageQuery, frozen=True):
    """Account list filters. They cannot be combined, because each uses its own index."""

    email: Emails | None = None
    role: Role | None = None


class Administration:
    """Finds accounts, changes roles and blocks accounts. Use one instance per process."""

    def __init__(
        self,
        store: kvstore.Client,
        credentials: Credentials,
        factors: SecondFactors,
        sessions: Sessions,
        audit: AuditLog,
    ) -> None:
        self._credentials = credentials
        self._factors = factors
        self._store = store
        self._sessions = sessions
        self._audit = audit

    async def page(self, query: UsersQuery) -> Page[User]:
        """Return a page of accounts, newest first. Raises `Problem` `invalid_parameter`."""
        if query.email is not None and query.role is not None:
            raise parameter_problem("role", "not_combinable", "Filter by email or by role, not both")
        if query.email is not None:
            owner = await find_account(self._store, query.email)
            return Page(await self._accounts([owner] if owner is not None else []), False, None)
        page = await read_page(self._store, NEWEST if query.role is None else roles_of(query.role), query)
        return page.with_items(await self._accounts([user_of_index(record.key) for record in page.data]))

    async def _accounts(self, ids: list[int]) -> list[User]:
        """Load accounts by id, skipping erased and damaged ones."""
        values = [record.value for record in await self._store.get_many(map(user_key, ids)) if record is not None]
        try:
            users = await personal_data(self._store, Service.USERS).decode_all(User, values)
        except (msgspec.DecodeError, UnicodeDecodeError, Unreadable):
            if half := len(ids) // 2:
                return await self._accounts(ids[:half]) + await self._accounts(ids[half:])
            log.error("skipping a damaged record", record=user_key(ids[0]).decode())
            return []
        return [user for user in users if user.email]

    async def change_role(self, user_id: int, role: Role, password: str, by: StaffRequest) -> User:
        """Change an account's role and revoke its sessions. `password` is the admin's own.

        Raises `Problem`: `not_found`, `last_admin`, `email_not_confirmed`, `account_blocked` when promoting a blocked
        account to admin, and those of `_reauthenticate`.
        """
        checked = await self._confirm(by, password)

        async def body(txn: kvstore.Transaction) -> tuple[User, list[str]]:
            await self._check_confirmed(txn, by, checked)
            before = (await read_user(self._store, txn, user_id)).user
            if before.role is role:
                return before, []
            if before.is_blocked and role is Role.ADMIN:
                raise Problem("account_blocked", "Unblock the account first")
            if _BY_RIGHTS.index(role) > _BY_RIGHTS.index(before.role) and not before.is_email_confirmed:
                detail = "Ask the user to reset their password by email, then grant the role"
                raise Problem("email_not_confirmed", detail)
            user = await move_role(txn, before, role)
            await write_user(self._store, txn, user)
            details = {"from": before.role.value, "to": role.value}
            await self._record(txn, by, Action.ROLE_CHANGED, user_id, details)
            return user, await self._sessions.revoke_all(txn, user_id)

        return self._done(await self._store.run_transaction(body))

    async def reset_second_factor(self, user_id: int, password: str, by: StaffRequest) -> User:
        """Remove another user's second factor and revoke their sessions.

        Raises `Problem`: `not_found`, `own_account`, and those of `_reauthenticate`.
        """
        if user_id == by.user_id:
            raise Problem("own_account", "Ask another admin, or enrol again with a recovery code")
        checked = await self._confirm(by, password)

        async def body(txn: kvstore.Transaction) -> tuple[User, list[str]]:
            await self._check_confirmed(txn, by, checked)
            return await self._factors.reset(txn, user_id, by.origin, by.user_id, by.target)

        return self._done(await self._store.run_transaction(body))

    async def block(self, user_id: int, reason: str, by: StaffRequest) -> User:
        """Block an account, and revoke its sessions. Raises `Problem`: `not_found`, `admin_account`."""

        async def body(txn: kvstore.Transaction) -> tuple[User, list[str]]:
            await check_session(txn, by.user_id, by.session_id)
            before = (await read_user(self._store, txn, user_id)).user
            if before.role is Role.ADMIN:
                raise Problem("admin_account", "Revoke the admin role first")
            user = msgspec.structs.replace(before, is_blocked=True, blocked_reason=reason)
            if user == before:
                return before, []
            await write_user(self._store, txn, user)
            await self._record(txn, by, Action.BLOCKED, user_id)
            return user, await self._sessions.revoke_all(txn, user_id)

        return self._done(await self._store.run_transaction(body))

    async def unblock(self, user_id: int, by: StaffRequest) -> User:
        """Unblock an account. Raises `Problem` `not_found`."""

        async def body(txn: kvstore.Transaction) -> tuple[User, list[str]]:
            await check_session(txn, by.user_id, by.session_id)
            before = (await read_user(self._store, txn, user_id)).user
            user = msgspec.structs.replace(before, is_blocked=False, blocked_reason="")
            if user != before:
                await write_user(self._store, txn, user)
                await self._record(txn, by, Action.UNBLOCKED, user_id)
            return user, []

        return self._done(await self._store.run_transaction(body))

    async def end_sessions(self, user_id: int, by: StaffRequest) -> int:
        """Revoke all of a user's sessions and return the count. Raises `Problem` `not_found`."""

        async def body(txn: kvstore.Transaction) -> tuple[User, list[str]]:
            await check_session(txn, by.user_id, by.session_id)
            user = (await read_user(self._store, txn, user_id)).user
            ended = await self._sessions.revoke_all(txn, user_id)
            await self._record(txn, by, Action.SESSIONS_ENDED, user_id, {"count": str(len(ended))})
            return user, ended

        changed = await self._store.run_transaction(body)
        self._done(changed)
        return len(changed[1])

    async def confirmed(self, by: StaffRequest, password: str) -> Callable[[kvstore.Transaction], Awaitable[None]]:
        """Call `_reauthenticate`, and return a guard to run inside the protected transaction."""
        return partial(self._check_confirmed, by=by, checked=await self._confirm(by, password))

    async def _confirm(self, by: StaffRequest, password: str) -> Checked:
        """Verify the admin's password, so that a stolen session cannot be used to gain lasting access.

        Raises `Problem`: `wrong_password`, `sign_in_throttled`, `invalid_token`.
        """
        async with self._store.transaction() as txn:  # a revoked session must not be able to guess passwords
            await check_session(txn, by.user_id, by.session_id)
        return await self._credentials.confirm(by.user_id, password, by.origin, "/password")

    async def _check_confirmed(self, txn: kvstore.Transaction, by: StaffRequest, checked: Checked) -> None:
        """Make `txn` depend on the admin's session, which a password change would also have revoked."""
        await check_session(txn, by.user_id, by.session_id)
        if checked.pair is not None:
            txn.delete(checked.pair.key)

    async def _record(
        self,
        txn: kvstore.Transaction,
        by: StaffRequest,
        action: Action,
        user_id: int,
        details: dict[str, str] | None = None,
    ) -> None:
        """Write an audit entry within `txn`. The account's owner can see it too."""
        write(
            txn,
            await self._audit.puts(action, by.origin, user_id, details, actor=by.user_id, target=by.target),
        )

    def _done(self, changed: tuple[User, list[str]]) -> User:
        user, ended = changed
        self._sessions.forget(ended)
        return user
