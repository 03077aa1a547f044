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
from msgspec import Meta

import kvstore
from services.shared.api.paging import Page, PageQuery, read_page
from services.shared.auth.tokens import Role
from services.shared.problems import Problem, parameter_problem
from services.shared.store.audit_log import AuditLog, StaffRequest
from services.shared.store.records import write
from services.users.accounts.accounts import assign_role
from services.users.accounts.directory import Directory, load_users
from services.users.audit_log import Action
from services.users.authentication.credentials import AuthenticatedUser, Credentials, read_user, write_user
from services.users.authentication.second_factor import SecondFactors
from services.users.authentication.sessions import Sessions, check_session
from services.users.email_index import find_account
from services.users.records import NEWEST_USERS, User, role_prefix, user_id_from_index

# Least privileged first.
_ROLE_ORDER: Final = (Role.CUSTOMER, Role.STAFF, Role.ADMIN)

EmailFilter = Annotated[str, Meta(min_length=1, max_length=254, description="Find the account with this email.")]
SearchText = Annotated[
    str, Meta(min_length=1, max_length=300, description="Words of a name, or part of an email address.")
]


class UsersQuery(PageQuery, frozen=True):
    """Account list filters. `email` cannot be combined with the others."""

    email: EmailFilter | None = None
    role: Role | None = None
    q: SearchText | None = None


class Administration:
    def __init__(
        self,
        store: kvstore.Client,
        credentials: Credentials,
        factors: SecondFactors,
        sessions: Sessions,
        audit: AuditLog,
        directory: Directory,
    ) -> None:
        self._directory = directory
        self._credentials = credentials
        self._factors = factors
        self._store = store
        self._sessions = sessions
        self._audit = audit

    async def page(self, query: UsersQuery) -> Page[User]:
        """Return a page of accounts, newest first. Raises `Problem`: `invalid_parameter`, `store_unavailable`."""
        if query.email is not None:
            if query.role is not None or query.q is not None:
                other = "q" if query.role is None else "role"
                raise parameter_problem(other, "not_combinable", f"Filter by email or by {other}, not both")
            owner = await find_account(self._store, query.email)
            ids = Page([owner] if owner is not None else [], False, None)
        elif query.q is not None:
            ids = await self._directory.find(query.q, query.role, query)
        else:
            page = await read_page(self._store, NEWEST_USERS if query.role is None else role_prefix(query.role), query)
            ids = page.with_items(user_id_from_index(record.key) for record in page.data)
        return ids.with_items(await load_users(self._store, ids.data))

    async def names(self, ids: list[int], staff: StaffRequest) -> dict[int, str]:
        """Return names by user id. Reading a customer's name is audited, but reading a colleague's is not."""
        users = await load_users(self._store, ids)
        if customers := [user.id for user in users if user.role is Role.CUSTOMER]:
            await self._audit.record_view(staff, *customers)
        return {user.id: user.name for user in users}

    async def change_role(
        self,
        user_id: int,
        role: Role,
        password: str,
        admin: StaffRequest,
        check_revision: Callable[[int], None] = lambda _: None,
    ) -> User:
        """Change an account's role and revoke its sessions. Raises `Problem`.

        `password` is the admin's own. `check_revision` receives the revision to be replaced, and may raise.
        """
        authenticated = await self._reauthenticate(admin, password)

        async def body(txn: kvstore.Transaction) -> tuple[User, list[str]]:
            await self._require_session(txn, admin, authenticated)
            stored = await read_user(self._store, txn, user_id)
            before = stored.user
            if before.role is role:  # a repeated request succeeds, so that it can check `orders_acknowledged` again
                return before, []
            check_revision(stored.revision)
            if before.is_blocked and role is Role.ADMIN:
                raise Problem("account_blocked", "Unblock the account first")
            if _ROLE_ORDER.index(role) > _ROLE_ORDER.index(before.role) and not before.is_password_from_email_owner:
                detail = "Ask the user to reset their password by email, then grant the role"
                raise Problem("email_not_confirmed", detail)
            user = await assign_role(txn, before, role)
            await write_user(self._store, txn, user)
            details = {"from": before.role.value, "to": role.value}
            await self._write_audit_entry(txn, admin, Action.ROLE_CHANGED, user_id, details)
            return user, await self._sessions.revoke_all(txn, user_id)

        return self._after_commit(await self._store.run_transaction(body))

    async def reset_second_factor(self, user_id: int, password: str, admin: StaffRequest) -> User:
        """Remove another user's second factor and revoke their sessions. Raises `Problem`."""
        if user_id == admin.user_id:
            raise Problem("own_account", "Ask another admin, or enrol again with a recovery code")
        authenticated = await self._reauthenticate(admin, password)

        async def body(txn: kvstore.Transaction) -> tuple[User, list[str]]:
            await self._require_session(txn, admin, authenticated)
            return await self._factors.reset(txn, user_id, admin.origin, admin.user_id, admin.target)

        return self._after_commit(await self._store.run_transaction(body))

    async def block(self, user_id: int, reason: str, admin: StaffRequest) -> User:
        """Block an account, and revoke its sessions. Raises `Problem`: `not_found`, `admin_account`."""

        async def body(txn: kvstore.Transaction) -> tuple[User, list[str]]:
            await check_session(txn, admin.user_id, admin.session_id)
            before = (await read_user(self._store, txn, user_id)).user
            if before.role is Role.ADMIN:
                raise Problem("admin_account", "Revoke the admin role first")
            user = msgspec.structs.replace(before, is_blocked=True, blocked_reason=reason)
            if user == before:
                return before, []
            await write_user(self._store, txn, user)
            await self._write_audit_entry(txn, admin, Action.BLOCKED, user_id)
            return user, await self._sessions.revoke_all(txn, user_id)

        return self._after_commit(await self._store.run_transaction(body))

    async def unblock(self, user_id: int, admin: StaffRequest) -> User:

        async def body(txn: kvstore.Transaction) -> tuple[User, list[str]]:
            await check_session(txn, admin.user_id, admin.session_id)
            before = (await read_user(self._store, txn, user_id)).user
            user = msgspec.structs.replace(before, is_blocked=False, blocked_reason="")
            if user != before:
                await write_user(self._store, txn, user)
                await self._write_audit_entry(txn, admin, Action.UNBLOCKED, user_id)
            return user, []

        return self._after_commit(await self._store.run_transaction(body))

    async def end_sessions(self, user_id: int, admin: StaffRequest) -> int:
        """Revoke all of a user's sessions and return the count. Raises `Problem` `not_found`."""

        async def body(txn: kvstore.Transaction) -> tuple[User, list[str]]:
            await check_session(txn, admin.user_id, admin.session_id)
            user = (await read_user(self._store, txn, user_id)).user
            revoked_ids = await self._sessions.revoke_all(txn, user_id)
            await self._write_audit_entry(txn, admin, Action.SESSIONS_ENDED, user_id, {"count": str(len(revoked_ids))})
            return user, revoked_ids

        result = await self._store.run_transaction(body)
        self._after_commit(result)
        return len(result[1])

    async def authorise(self, admin: StaffRequest, password: str) -> Callable[[kvstore.Transaction], Awaitable[None]]:
        """Re-authenticate the admin, and return a session check to run inside the transaction. Raises `Problem`."""
        return partial(self._require_session, admin=admin, authenticated=await self._reauthenticate(admin, password))

    async def _reauthenticate(self, admin: StaffRequest, password: str) -> AuthenticatedUser:
        """Verify the admin's password, so that a stolen session cannot be used to gain lasting access."""
        async with self._store.transaction() as txn:  # a revoked session must not be able to guess passwords
            await check_session(txn, admin.user_id, admin.session_id)
        return await self._credentials.confirm(admin.user_id, password, admin.origin, "/password")

    async def _require_session(
        self, txn: kvstore.Transaction, admin: StaffRequest, authenticated: AuthenticatedUser
    ) -> None:
        """Require the admin's session to be valid in `txn`. This also proves that the password is unchanged."""
        await check_session(txn, admin.user_id, admin.session_id)
        if authenticated.account_ip_counter is not None:
            txn.delete(authenticated.account_ip_counter.key)

    async def _write_audit_entry(
        self,
        txn: kvstore.Transaction,
        admin: StaffRequest,
        action: Action,
        user_id: int,
        details: dict[str, str] | None = None,
    ) -> None:
        write(
            txn,
            await self._audit.puts(action, admin.origin, user_id, details, actor=admin.user_id, target=admin.target),
        )

    def _after_commit(self, result: tuple[User, list[str]]) -> User:
        user, revoked_ids = result
        self._sessions.mark_revoked(revoked_ids)
        return user
