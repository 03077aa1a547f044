"""A shop that keeps selling after a noted time, and the pages of its restored copy."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.shared.auth.tokens import Role
from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages
from tests.support.shop.paid_shop import ADDRESS, PaidShop, revoke_worker_leases

Order = dict[str, Any]
SELLER = {"address": {**ADDRESS, "name": "Cups Ltd"}, "tax_number": "12/345"}


@asynccontextmanager
async def open_pages(store: kvstore.Client, path: Path) -> AsyncIterator[Pages]:
    (path / "erased").touch()
    await revoke_worker_leases(store)
    shop = PaidShop(store, path, with_users=True, all_methods=True, erased_list=path / "erased")
    async with shop as paid_shop, AsyncExitStack() as stack:
        pages = Pages(store, paid_shop, stack)
        await pages.serve()
        yield pages


async def set_up(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    await paid_shop.shop.stock(paid_shop.staff, "cup", 20, price=1250)
    await paid_shop.put_ok(await paid_shop.shop.admin(), "/v1/invoicing", SELLER)


async def place(pages: Pages, name: str, **payment: str) -> Order:
    body = {"lines": [{"sku": "cup", "quantity": 2}], "ship_to": {**ADDRESS, "name": name}, "payment": payment}
    return await pages.paid_shop.post_ok(pages.paid_shop.buyer, "/v1/orders?wait=10", body)


async def mark_paid(pages: Pages, order: Order) -> None:
    path = f"/v1/orders/{order['id']}/payments/1/mark-paid"
    await pages.paid_shop.post_ok(pages.paid_shop.staff, path, {"amount": 2500, "reference": "statement 7"})


async def ship(pages: Pages, order: Order, tracking: str) -> None:
    path = f"/v1/orders/{order['id']}/shipments"
    await pages.paid_shop.post_ok(pages.paid_shop.staff, path, {"carrier": "DHL", "tracking": tracking})


async def issue_documents(pages: Pages, order: Order) -> list[Order]:
    return await pages.paid_shop.get(f"/v1/orders/{order['id']}/documents", pages.paid_shop.staff)


async def keep_selling(pages: Pages, first: Order) -> tuple[Order, Order, Order]:
    """Ship `first`, a card order and a cash order, and place a transfer order. Return the three new ones."""
    await mark_paid(pages, first)
    await ship(pages, first, "FIRST-1")
    card = await place(pages, "Carla Card", token="tok_ok")
    await pages.paid_shop.wait_for_order(card, payment_status="paid")
    await ship(pages, card, "CARD-2")
    cash = await place(pages, "<b>Cas</b> Cash", provider="cash_on_delivery")
    await pages.paid_shop.wait_for_order(cash, state="confirmed")
    await ship(pages, cash, "CASH-3")
    transfer = await place(pages, "Tran Transfer", provider="bank_transfer")
    await issue_documents(pages, card)
    return card, cash, transfer


async def open_review(pages: Pages) -> Visitor:
    async def is_listed() -> bool:
        return bool((await pages.paid_shop.get("/v1/restore", pages.paid_shop.staff))["are_payments_listed"])

    await until(is_listed, PATIENCE_S, "the payments to be listed", poll_s=0.02)
    admin = await (await pages.staff(Role.ADMIN)).open("/staff/restore")
    assert admin.status == 200
    return admin
