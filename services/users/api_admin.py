"""Endpoints for administration: staff may read accounts, admins may also change them."""

from __future__ import annotations

from aiohttp import web

from services.contracts.users import AccountForStaffBody
from services.shared.store.ids import Id
from services.shared.store.records import body_of
from services.shared.web.answers import json_response
from services.shared.web.endpoints import Access, Call, delete, get, put
from services.shared.web.etags import tagged_response
from services.shared.web.paging import Page
from services.users.administration import UsersQuery
from services.users.bodies import BlockInput, EndedBody, RoleInput
from services.users.credentials import no_account
from services.users.records import User, encode
from services.users.service import UserService


class AdminApi:
    def __init__(self, service: UserService) -> None:
        self._accounts = service.accounts
        self._administration = service.administration
        self._audit = service.audit

    @get("/v1/users", {200: Page[AccountForStaffBody]}, access=Access.STAFF)
    async def list_users(self, call: Call, query: UsersQuery) -> web.Response:
        """List accounts

        Newest first. With `email`, the page has the one account with this email, or none.
        """
        page = await self._administration.page(query)
        await self._audit.record_view(call.staff, *(user.id for user in page.data))
        return json_response(encode(page.showing(body_of(AccountForStaffBody, user) for user in page.data)))

    @get("/v1/users/{id}", {200: AccountForStaffBody, 304: None}, access=Access.STAFF)
    async def read_account(self, call: Call, id: Id) -> web.Response:
        """Read an account"""
        stored = await self._accounts.read(id)
        if stored is None:
            raise no_account()
        await self._audit.record_view(call.staff, id)
        return tagged_response(call.request, encode(body_of(AccountForStaffBody, stored.user)), stored.revision)

    @put(
        "/v1/users/{id}/role",
        {200: AccountForStaffBody},
        access=Access.ADMIN,
        problems=("last_admin", "account_blocked", "email_not_confirmed"),
    )
    async def change_role(self, call: Call, id: Id, body: RoleInput) -> web.Response:
        """Give an account a role

        All sessions of the account end. Within ten seconds, access tokens with the old role are refused. The last admin
        cannot lose the role.

        To give somebody more rights, their email must be confirmed: they have set their password with a token from a
        mail. Otherwise a stranger may have registered with their email, and would get the rights.
        """
        return _answer(await self._administration.change_role(id, body.role, call.staff))

    @put("/v1/users/{id}/block", {200: AccountForStaffBody}, access=Access.ADMIN, problems=("admin_account",))
    async def block(self, call: Call, id: Id, body: BlockInput) -> web.Response:
        """Block an account

        All its sessions end, and its owner can no longer sign in. Staff see the reason. The owner sees it in the data
        export.
        """
        return _answer(await self._administration.block(id, body.reason, call.staff))

    @delete("/v1/users/{id}/block", {200: AccountForStaffBody}, access=Access.ADMIN)
    async def unblock(self, call: Call, id: Id) -> web.Response:
        """Unblock an account"""
        return _answer(await self._administration.unblock(id, call.staff))

    @delete("/v1/users/{id}/sessions", {200: EndedBody}, access=Access.ADMIN)
    async def end_sessions_of(self, call: Call, id: Id) -> web.Response:
        """End all sessions of a user"""
        return json_response(encode(EndedBody(await self._administration.end_sessions(id, call.staff))))


def _answer(user: User) -> web.Response:
    return json_response(encode(body_of(AccountForStaffBody, user)))
