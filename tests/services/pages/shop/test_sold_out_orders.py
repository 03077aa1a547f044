"""Customers whose goods are not reserved are warned before they order, and told when the goods are gone."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.admin.audit.run import audit
from tests.services.orders.checkout.unpaid_orders import mark_paid, place_order
from tests.services.orders.ordering import CARD, TRANSFER
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import Pages
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Outbox

pytestmark = pytest.mark.integration

BY_TRANSFER = {**ADDRESS, "email": "c@example.com", "way": "bank_transfer"}


@pytest.fixture
def outbox() -> Outbox:
    return Outbox()


@pytest.fixture
async def pages(store: kvstore.Client, tmp_path: Path, outbox: Outbox) -> AsyncIterator[Pages]:
    async with (
        PaidShop(store, tmp_path, with_users=True, all_methods=True, mailer=outbox) as paid_shop,
        AsyncExitStack() as stack,
    ):
        await paid_shop.shop.stock(paid_shop.staff, "cup", 6, price=1250)
        pages = Pages(store, paid_shop, stack)
        await pages.serve()
        yield pages
        assert not (await audit(store)).violations


async def order_the_last_cup(pages: Pages) -> Visitor:
    await place_order(pages.paid_shop, {"cup": 5}, TRANSFER)
    guest = await (await pages.guest()).start_checkout("cup")
    return await guest.submit("order", BY_TRANSFER)


async def adjust_stock(pages: Pages, delta: int) -> None:
    await pages.paid_shop.post_ok(pages.paid_shop.staff, "/v1/products/cup/stock", {"delta": delta, "reason": "count"})


async def next_email(outbox: Outbox, subject: str) -> str:
    async def has_arrived() -> bool:
        return any(subject in mail.subject for mail in outbox.mails)

    await until(has_arrived, PATIENCE_S, f"an email about {subject!r}", poll_s=0.05)
    (mail,) = (mail for mail in outbox.mails if subject in mail.subject)
    outbox.mails.remove(mail)
    assert mail.to == BY_TRANSFER["email"]
    return mail.text


async def test_checkout_warns_before_ordering_even_if_the_page_is_older(pages: Pages) -> None:
    early = await (await pages.guest()).start_checkout("cup")
    assert "not reserved" not in early.text()
    await place_order(pages.paid_shop, {"cup": 5}, TRANSFER)
    assert "not reserved" in (await (await pages.guest()).start_checkout("cup")).text("#unreserved")
    assert "not reserved" in (await early.submit("order", BY_TRANSFER, 409)).text("#unreserved")
    assert "IBAN" in (await early.submit("order")).text("#instructions")


@pytest.mark.parametrize("cause", ["transfer", "card", "adjustment", "archived"])
async def test_customer_is_told_when_the_goods_are_gone(pages: Pages, outbox: Outbox, cause: str) -> None:
    paid_shop = pages.paid_shop
    guest = await order_the_last_cup(pages)
    if cause == "transfer":
        await mark_paid(paid_shop, await place_order(paid_shop, {"cup": 1}, TRANSFER))
    elif cause == "card":
        await place_order(paid_shop, {"cup": 1}, CARD)
    elif cause == "adjustment":
        await adjust_stock(pages, -1)
    else:
        await archive_cup(paid_shop)
    assert "do not pay" in (await guest.open()).text()
    assert "Payment is due" not in guest.text()
    assert "Please do not pay" in await next_email(outbox, "sold out")


@pytest.mark.slow
async def test_customer_is_told_at_most_twice_that_the_goods_are_back(pages: Pages, outbox: Outbox) -> None:
    guest = await order_the_last_cup(pages)
    for number in range(3):
        await adjust_stock(pages, -1)
        assert "do not pay" in (await guest.open()).text()
        assert "Payment is due" not in guest.text()
        await next_email(outbox, "sold out")
        await adjust_stock(pages, 1)
        assert "IBAN" in (await guest.open()).text("#instructions")
        if number < 2:
            assert "please pay €12.50" in await next_email(outbox, "back in stock")
    assert not (await pages.store.range(prefix=b"orders/unpaid/waiting/")).records


@pytest.mark.parametrize("is_guest", [True, False])
async def test_cart_names_a_withdrawn_product(pages: Pages, is_guest: bool) -> None:
    visitor = await (await (pages.guest() if is_guest else pages.customer())).add_to_cart("cup")
    await archive_cup(pages.paid_shop)
    assert (await visitor.open("/cart")).text("#line-cup .item") == "Blue teacup"
    assert not visitor.page.select("#line-cup a")  # its page is gone


async def test_quote_does_not_reveal_the_name_of_a_draft(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    draft = {"name": "Secret", "price": 100, "currency": "EUR", "is_active": False}
    await paid_shop.put_ok(paid_shop.staff, "/v1/products/new", draft)
    response = await paid_shop.shop.orders.post("/v1/quote", json={"lines": [{"sku": "new", "quantity": 1}]})
    assert (await response.json())["lines"][0]["name"] == "new"


async def archive_cup(paid_shop: PaidShop) -> None:
    product = {"name": "Blue teacup", "price": 1250, "currency": "EUR", "is_active": False}
    await paid_shop.put_ok(paid_shop.staff, "/v1/products/cup", product)
