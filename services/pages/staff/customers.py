"""Account management in the back office. Staff can view accounts, and admins can change them."""

from __future__ import annotations

import asyncio
from typing import Final

import msgspec
from aiohttp import web
from msgspec import Struct

from services.contracts.credit import CreditBody
from services.contracts.orders import OrderBody
from services.contracts.users import GUEST_ORDERS_MAX, AccountForStaffBody, ErasureBody
from services.pages.presentation.data_export import export_account, export_guest, guest_orders
from services.pages.presentation.wording import N_, ROLES
from services.pages.serving.rendering import View
from services.pages.serving.routing import Access, Action, Page
from services.pages.shop.orders import ID_PATTERN
from services.pages.visitor.backend import Refusal, Reply, invalid_field
from services.pages.visitor.visit import Visit
from services.shared.api import paging

_ACCOUNTS_PER_PAGE: Final = 25
_RECENT_ORDERS_MAX: Final = 10  # the page links to the full list


async def show_customers(visit: Visit) -> View:
    email = visit.parameter("email")
    filters = {"email": email} if email else {"role": visit.parameter("role")}  # the filters are mutually exclusive
    after = visit.parameter("starting_after")
    try:
        page = await visit.users.page(
            "/v1/users", paging.Page[AccountForStaffBody], _ACCOUNTS_PER_PAGE, starting_after=after, **filters
        )
    except Refusal as refusal:
        if refusal.code != "invalid_parameter":
            raise
        visit.refusal, page = refusal, paging.Page([], False, None)
    erasures: paging.Page[ErasureBody] = paging.Page([], False, None)
    if visit.is_admin:
        erasures = await visit.users.get("/v1/waiting-erasures", paging.Page[ErasureBody])
    return View("staff/customers.html", page=page, erasures=erasures, roles=_role_choices(visit))


async def show_customer(visit: Visit) -> View:
    account, credit, orders = await asyncio.gather(
        visit.users.get(_user_path(visit), AccountForStaffBody),
        visit.users.get(_user_path(visit, "/credit"), CreditBody),
        visit.optional(
            visit.orders,
            visit.orders.get(
                "/v1/orders", paging.Page[OrderBody], user_id=visit.path_param("id"), limit=_RECENT_ORDERS_MAX
            ),
        ),
    )
    return View(
        "staff/customer.html", account=account, balances=credit.balances, orders=orders, roles=_role_choices(visit)
    )


def _role_choices(visit: Visit) -> list[tuple[str, str]]:
    return [(role, visit.reader.text(name)) for role, name in ROLES.items()]


def _user_path(visit: Visit, suffix: str = "") -> str:
    return f"/v1/users/{visit.path_param('id')}{suffix}"


class _RevocationStatus(Struct):
    orders_acknowledged: bool


def _flash_revocation(visit: Visit, reply: Reply, result: str) -> None:
    if reply.decoded(_RevocationStatus).orders_acknowledged:
        message = N_("%(done)s The change is now in effect.")
    else:
        message = N_(
            "%(done)s The order service has not confirmed the change, so this user may keep their access for up to "
            "ten minutes. Repeat this step to check again."
        )
    visit.flash(message, done=visit.reader.text(result))


async def change_role(visit: Visit) -> None:
    reply = await visit.users.send(
        "PUT", _user_path(visit, "/role"), {"role": visit.text("role"), "password": visit.password()}
    )
    _flash_revocation(visit, reply, N_("Role updated."))


async def reset_second_factor(visit: Visit) -> None:
    reply = await visit.users.send("POST", _user_path(visit, "/second-factor-reset"), {"password": visit.password()})
    _flash_revocation(visit, reply, N_("Two-factor authentication reset, and all devices signed out."))


async def block(visit: Visit) -> None:
    reply = await visit.users.send("PUT", _user_path(visit, "/block"), {"reason": visit.text("reason")})
    _flash_revocation(visit, reply, N_("Account blocked."))


async def unblock(visit: Visit) -> None:
    await visit.users.send("DELETE", _user_path(visit, "/block"))
    visit.flash(N_("Account unblocked."))


async def revoke_sessions(visit: Visit) -> None:
    reply = await visit.users.send("DELETE", _user_path(visit, "/sessions"))
    _flash_revocation(visit, reply, N_("All devices have been signed out."))


async def _verified_email(visit: Visit) -> str:
    account = await visit.users.get(_user_path(visit), AccountForStaffBody)
    return account.email if account.is_email_verified else ""


async def export(visit: Visit) -> web.Response:
    return await export_account(visit, visit.path_param("id"), await _verified_email(visit))


async def erase(visit: Visit) -> str:
    email = await _verified_email(visit)
    reply = await visit.users.send("POST", _user_path(visit, "/erasure"), {"password": visit.password()})
    purge_time = visit.reader.moment(reply.decoded(ErasureBody).free_by)
    visit.flash(N_("Account erased. It will be removed from backups by %(time)s."), time=purge_time)
    try:
        if email:
            await _erase_orders(visit, email)
    except Refusal:  # the account no longer exists, so the form cannot be retried
        message = N_("%(done)s Some guest orders may remain. Erase them later using this address: %(email)s")
        visit.flash(message, done=visit.memory.notice, email=email)
    return "/staff/customers"


class _GuestOrder(Struct):
    order: OrderBody


def _guest_email(visit: Visit) -> str:
    """Return the form's email address. It is required, or the order service would export the admin's own orders."""
    if "@" not in visit.text("email"):
        raise invalid_field("email", "invalid_value")
    return visit.text("email")


async def export_guest_orders(visit: Visit) -> web.Response:
    return await export_guest(visit, _guest_email(visit))


async def _erase_orders(visit: Visit, email: str) -> tuple[int, int]:
    """Erase the personal data in a guest's orders. This is idempotent. Raises `Refusal`.

    Return the number of orders erased now, and the number that are still open and will be erased when they close.
    """
    ids = [msgspec.json.decode(raw, type=_GuestOrder).order.id async for raw in await guest_orders(visit, email)]
    # Call the user service first, because erased orders can no longer be found by email.
    for start in range(0, len(ids), GUEST_ORDERS_MAX):
        body = {"password": visit.password(), "order_ids": ids[start : start + GUEST_ORDERS_MAX]}
        await visit.users.send("POST", "/v1/guest-erasures", body)
    erased = pending = 0
    for order_id in ids:
        try:
            await visit.command(f"/v1/orders/{order_id}/erase-contact")
            erased += 1
        except Refusal as refusal:
            if refusal.code != "order_state":
                raise
            pending += 1
    return erased, pending


async def erase_guest(visit: Visit) -> None:
    erased, pending = await _erase_orders(visit, _guest_email(visit))
    if pending:
        message = N_(
            "Orders with personal data erased: %(erased)s. Still open or awaiting a refund: %(left)s. Their "
            "personal data will be erased once they are settled."
        )
    elif erased:
        message = N_("Orders with personal data erased: %(erased)s. The orders are kept for accounting.")
    else:
        message = N_("No guest orders match this email address.")
    visit.flash(message, erased=erased, left=pending)


_ACTIONS: Final[dict[str, Action]] = {
    "export": export,
    "erase": erase,
    "role": change_role,
    "reset-factor": reset_second_factor,
    "block": block,
    "unblock": unblock,
    "sign-out": revoke_sessions,
}
PAGES: Final = [
    Page(
        "/staff/customers",
        show_customers,
        Access.STAFF,
        {"export-guest": export_guest_orders, "erase-guest": erase_guest},
    ),
    Page(f"/staff/customers/{ID_PATTERN}", show_customer, Access.STAFF, _ACTIONS),
]
