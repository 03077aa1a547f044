"""Administration endpoints. Staff can read accounts, and admins can also change them."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import Meta

from services.contracts.users import (
    ERASED_CONTACTS_PATH,
    NAMES_MAX,
    AccountForStaffBody,
    ChangedAccountBody,
    ErasedContacts,
    ErasureBody,
    NamesBody,
)
from services.shared.api.endpoints import Access, Call, Condition, Query, delete, get, post, put
from services.shared.api.etags import check_match, etag_response
from services.shared.api.paging import Page, PageQuery
from services.shared.events.signatures import BadSignature, verify
from services.shared.http.in_flight import read_body
from services.shared.http.responses import json_response
from services.shared.problems import Problem
from services.shared.store.ids import Id
from services.shared.store.records import body_of
from services.users.accounts.administration import UsersQuery
from services.users.api.bodies import AdminsPassword, BlockInput, EndedBody, GuestErasureInput, RoleInput
from services.users.authentication.credentials import account_not_found
from services.users.erasure.erasure import ExportBody
from services.users.records import User, encode
from services.users.service import UserService


class NamesQuery(Query, frozen=True):
    ids: Annotated[
        str,
        Meta(
            pattern=rf"\A[0-9]{{1,16}}(,[0-9]{{1,16}}){{0,{NAMES_MAX - 1}}}\Z",
            description=f"Up to {NAMES_MAX} user ids, separated by commas.",
            examples=["1,2"],
        ),
    ]


class AdminApi:
    def __init__(self, service: UserService, orders_secrets: Callable[[], Sequence[str]]) -> None:
        self._orders_secrets = orders_secrets
        self._erased_list = service.erased_list
        self._accounts = service.accounts
        self._administration = service.administration
        self._audit = service.audit
        self._erasure = service.erasure
        self._orders = service.orders

    @get("/v1/users", {200: Page[AccountForStaffBody]}, access=Access.STAFF)
    async def list_users(self, call: Call, query: UsersQuery) -> web.Response:
        """List accounts

        Newest first. Filtering by `email` returns at most one account. In a large shop, a search with `q` may get
        503 during the first minutes after the service starts.
        """
        page = await self._administration.page(query)
        await self._audit.record_view(call.staff, *(user.id for user in page.data))
        return json_response(encode(page.with_items(body_of(AccountForStaffBody, user) for user in page.data)))

    @get("/v1/user-names", {200: NamesBody}, access=Access.STAFF)
    async def read_names(self, call: Call, query: NamesQuery) -> web.Response:
        """Read the names of several users

        Use this to show who made a change. Only customers' names are recorded as viewed in the audit log.
        """
        names = await self._administration.names([int(id_) for id_ in query.ids.split(",")], call.staff)
        return json_response(encode(NamesBody(names)))

    @get("/v1/users/{id}", {200: AccountForStaffBody, 304: None}, access=Access.STAFF)
    async def read_account(self, call: Call, id: Id) -> web.Response:
        """Read an account"""
        stored = await self._accounts.read(id)
        if stored is None:
            raise account_not_found()
        await self._audit.record_view(call.staff, id)
        return etag_response(call.request, encode(body_of(AccountForStaffBody, stored.user)), stored.revision)

    @put(
        "/v1/users/{id}/role",
        {200: ChangedAccountBody},
        access=Access.ADMIN,
        condition=Condition.OPTIONAL,
        problems=("last_admin", "account_blocked", "email_not_confirmed", "wrong_password", "sign_in_throttled"),
    )
    async def change_role(self, call: Call, id: Id, body: RoleInput) -> web.Response:
        """Change an account's role

        All of the account's sessions are revoked. Once `orders_acknowledged` is true, the order service also rejects
        changes made with the old role. The last admin cannot be demoted.

        Before being promoted, a user must confirm their email by resetting their password. Otherwise the account could
        belong to an attacker who registered with their email.
        """
        check = partial(check_match, call.request)
        return await self._changed_account_response(
            await self._administration.change_role(id, body.role, body.password, call.staff, check)
        )

    @post(
        "/v1/users/{id}/second-factor-reset",
        {200: ChangedAccountBody},
        access=Access.ADMIN,
        problems=("own_account", "wrong_password", "sign_in_throttled"),
    )
    async def reset_second_factor(self, call: Call, id: Id, body: AdminsPassword) -> web.Response:
        """Reset a user's second factor

        For staff who have lost both their phone and their recovery codes. Verify the requester's identity first,
        because anyone with the password can then enrol a new factor. All of the account's sessions are revoked.
        """
        return await self._changed_account_response(
            await self._administration.reset_second_factor(id, body.password, call.staff)
        )

    @put("/v1/users/{id}/block", {200: ChangedAccountBody}, access=Access.ADMIN, problems=("admin_account",))
    async def block(self, call: Call, id: Id, body: BlockInput) -> web.Response:
        """Block an account

        All its sessions are revoked, and its owner can no longer sign in. The reason is visible to staff and included
        in the owner's data export.
        """
        return await self._changed_account_response(await self._administration.block(id, body.reason, call.staff))

    @delete("/v1/users/{id}/block", {200: AccountForStaffBody}, access=Access.ADMIN)
    async def unblock(self, call: Call, id: Id) -> web.Response:
        """Unblock an account"""
        return json_response(encode(body_of(AccountForStaffBody, await self._administration.unblock(id, call.staff))))

    @delete("/v1/users/{id}/sessions", {200: EndedBody}, access=Access.ADMIN)
    async def end_sessions_of(self, call: Call, id: Id) -> web.Response:
        """Revoke all of a user's sessions"""
        revoked_count = await self._administration.end_sessions(id, call.staff)
        return json_response(encode(EndedBody(revoked_count, await self._orders.wait_until_caught_up())))

    @get("/v1/users/{id}/export", {200: ExportBody}, access=Access.ADMIN)
    async def export_account(self, call: Call, id: Id) -> web.Response:
        """Export all data that this service holds about a user

        Use this to answer a customer's data access request. The export appears in their account activity.
        """
        return json_response(encode(await self._erasure.export(id, call.staff.origin, call.staff)))

    @post(
        "/v1/users/{id}/erasure",
        {200: ErasureBody},
        access=Access.ADMIN,
        problems=("admin_account", "wrong_password", "sign_in_throttled"),
    )
    async def erase_account(self, call: Call, id: Id, body: AdminsPassword) -> web.Response:
        """Erase a user's account

        Works like `POST /v1/users/me/erasure` and cannot be undone. Verify the requester's identity first.
        """
        guard = await self._administration.authorise(call.staff, body.password)
        erased_user = await self._erasure.erase_as_admin(id, call.staff, guard)
        if self._erased_list is not None:
            await self._erased_list.add(users=[id])
        return json_response(
            encode(body_of(ErasureBody, erased_user, orders_acknowledged=await self._orders.wait_until_caught_up()))
        )

    @post("/v1/guest-erasures", {204: None}, access=Access.ADMIN, problems=("wrong_password", "sign_in_throttled"))
    async def erase_guest(self, call: Call, body: GuestErasureInput) -> web.Response:
        """Erase the personal data in a guest's orders

        This cannot be undone, even by restoring a backup. The order service erases the data in the background, and
        ignores ids that are not guest orders. The request is idempotent.
        """
        guard = await self._administration.authorise(call.staff, body.password)
        await self._erasure.erase_guest(body.order_ids, call.staff, guard)
        if self._erased_list is not None:
            await self._erased_list.add(orders=body.order_ids)
        return web.Response(status=204)

    @post(
        ERASED_CONTACTS_PATH,
        {204: None},
        reads_token=False,
        signed=True,
        problems=("invalid_webhook", "invalid_body", "body_timeout", "body_too_large"),
    )
    async def note_erased_contacts(self, call: Call) -> web.Response:
        """Report orders whose contact details were erased

        For the order service only, which must sign the request. After a restore, it is notified of these orders again.
        The request is idempotent.
        """
        body = await read_body(call.request)
        try:
            verify(call.request.headers, self._orders_secrets(), body, time.time())
            report = msgspec.json.decode(body, type=ErasedContacts)
        except BadSignature as error:
            raise Problem("invalid_webhook", str(error)) from None
        except (msgspec.DecodeError, UnicodeDecodeError):
            raise Problem("invalid_body", "The body is not a valid erasure report") from None
        await self._erasure.record_contact_changes(report.order_ids, report.corrections)
        if self._erased_list is not None:
            await self._erased_list.add(contacts=report.order_ids, corrections=report.corrections)
        return web.Response(status=204)

    @get("/v1/erasures/{id}", {200: ErasureBody}, access=Access.ADMIN)
    async def read_erasure(self, call: Call, id: Id) -> web.Response:
        """Read the status of an account's erasure

        `id` is the account's id.
        """
        return json_response(encode(await self._orders.erasure(id)))

    @get("/v1/waiting-erasures", {200: Page[ErasureBody]}, access=Access.ADMIN)
    async def list_waiting_erasures(self, call: Call, query: PageQuery) -> web.Response:
        """List erasures that the order service has not acknowledged

        Oldest first. A page may be short or empty even if more follow, so continue while there is a `next_cursor`.
        """
        return json_response(encode(await self._orders.waiting_erasures(query)))

    async def _changed_account_response(self, user: User) -> web.Response:
        body = body_of(ChangedAccountBody, user, orders_acknowledged=await self._orders.wait_until_caught_up())
        return json_response(encode(body))
