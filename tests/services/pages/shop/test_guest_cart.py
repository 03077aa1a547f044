"""A guest's cart gives one order. A copy of a `Visitor` is another tab, because it shares the cookies."""

from __future__ import annotations

import asyncio
from copy import copy

import pytest

from services.admin.audit.run import audit
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import Pages

pytestmark = pytest.mark.integration

CUSTOMER_ORDER = {**ADDRESS, "way": "sandbox:tok_ok"}
ORDER = {**CUSTOMER_ORDER, "email": "ada@example.com"}


async def count_orders(pages: Pages) -> int:
    return len((await pages.store.range(prefix=b"orders/order/")).records)


async def order_and_lose_response(pages: Pages, guest: Visitor, card: str = "tok_ok") -> str:
    """Submit the checkout without updating the guest's cookies, and return the order's path."""
    twin = copy(guest)
    twin.session = (await pages.guest()).session
    cookies = {cookie.key: cookie.value for cookie in guest.session.cookie_jar}
    twin.session.cookie_jar.update_cookies(cookies, guest.url.with_path("/"))
    return (await twin.submit("order", ORDER | {"way": f"sandbox:{card}"})).url.path


async def test_second_tab_shows_the_first_order_and_keeps_added_items(pages: Pages) -> None:
    first = await (await pages.guest()).start_checkout("cup")
    second = await copy(first).start_checkout("cup")
    await first.submit("order", ORDER)
    for _ in range(2):  # the second process gets the stored rejection
        await pages.serve()
        second.url = second.url.with_port(pages.server.port)
        result = await copy(second).submit("order", ORDER)
        assert (result.url.path, result.text(".count")) == (first.url.path, "1")
        assert "did not place another" in result.text("#notice")
    assert await count_orders(pages) == 1

    await (await second.open("/checkout")).submit("order", ORDER)
    assert await count_orders(pages) == 2
    await pages.paid_shop.stop_workers()
    assert (await audit(pages.store)).violations == []


async def test_concurrent_tabs_get_the_same_order_for_the_last_units(pages: Pages) -> None:
    guest = await (await pages.guest()).start_checkout("pot", 5)
    tabs = []
    for _ in range(3):
        await pages.serve()
        tabs.append(await copy(guest).open(str(pages.server.make_url("/checkout"))))
    await asyncio.gather(*(tab.submit("order", ORDER) for tab in tabs))
    assert len({tab.url.path for tab in tabs}) == await count_orders(pages) == 1


@pytest.mark.parametrize("reloads", [False, True])
async def test_starting_again_after_a_lost_response_shows_the_order(pages: Pages, reloads: bool) -> None:
    guest = await (await pages.guest()).start_checkout("cup")
    path = await order_and_lose_response(pages, guest)
    if reloads:
        await guest.open("/checkout")
    assert (await guest.submit("order", ORDER | {"note": "Second try", "postal_code": "wc2a2jr"})).url.path == path
    assert "Your cart is empty" in (await guest.open("/cart")).text()


async def test_signing_in_after_a_lost_response_does_not_order_again(pages: Pages) -> None:
    await pages.customer("ada@example.com")
    ada = await (await pages.guest()).start_checkout("cup")
    await order_and_lose_response(pages, ada)
    await ada.sign_in("ada@example.com")
    await (await ada.open("/checkout")).submit("order", CUSTOMER_ORDER)
    assert (ada.url.path, await count_orders(pages)) == ("/cart", 1)
    assert "before you order these items again" in ada.text("#notice")

    await (await ada.open("/checkout")).submit("order", CUSTOMER_ORDER)
    assert await count_orders(pages) == 2


async def test_guest_cart_id_never_leads_to_the_order_of_an_account(pages: Pages) -> None:
    await pages.customer("ada@example.com")
    ada = await (await pages.guest()).start_checkout("cup")
    await ada.sign_in("ada@example.com")
    await (await ada.open("/checkout")).submit("order", CUSTOMER_ORDER)
    assert await count_orders(pages) == 1
    assert not (await pages.store.range(prefix=b"orders/guest-cart/")).records


async def test_rejection_does_not_use_up_the_cart_and_another_browser_cannot_claim_it(pages: Pages) -> None:
    guest = await (await pages.guest()).start_checkout("cup")
    await guest.submit("order", ORDER | {"total": 1}, status=409)
    fields = guest.fields("order", ORDER)
    await guest.submit("order", ORDER)
    other = await (await pages.guest()).start_checkout("cup")
    await other.submit("order", {name: fields[name] for name in fields.keys() - {"form_token", "key"}})
    assert await count_orders(pages) == 2


async def test_cart_gives_one_more_order_after_a_cancellation(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    guest = await (await pages.guest()).start_checkout("cup")
    cancelled_path = await order_and_lose_response(pages, guest, "tok_declined")
    order = await paid_shop.post_ok(paid_shop.staff, f"/v1{cancelled_path}/cancel", {"if_unpaid": True})
    await (await (await pages.staff()).open(f"/staff/orders/{order['id']}")).wait_for_text("Cancelled", "#state")
    path = await order_and_lose_response(pages, await guest.open("/checkout"))
    await (await guest.open("/checkout")).submit("order", ORDER)
    assert guest.url.path == path != cancelled_path


async def test_cart_does_not_reveal_an_order_whose_link_was_revoked(pages: Pages) -> None:
    guest = await (await pages.guest()).start_checkout("cup")
    path = await order_and_lose_response(pages, guest)
    await pages.paid_shop.post_ok(pages.paid_shop.staff, f"/v1{path}/withdraw-link")
    await (await guest.open("/checkout")).submit("order", ORDER)
    assert (guest.url.path, await count_orders(pages)) == ("/cart", 1)
    assert "did not place another" in guest.text("#notice")
    assert (await guest.open(path)).url.path != path
    await (await guest.open("/checkout")).submit("order", ORDER)
    assert await count_orders(pages) == 2


async def test_revoked_link_of_an_unpaid_order_does_not_block_the_next_purchase(pages: Pages) -> None:
    guest = await (await pages.guest()).start_checkout("cup")
    await guest.submit("order", ORDER | {"way": "sandbox:tok_declined"})
    product = await copy(guest).open("/products/cup")
    await pages.paid_shop.post_ok(pages.paid_shop.staff, f"/v1{guest.url.path}/withdraw-link")
    assert (await product.submit("add", {"then": "checkout"})).url.path == "/checkout"


@pytest.mark.parametrize("difference", [{"email": "mallory@example.com"}, {"postal_code": "SW1A 1AA"}])
async def test_cookie_copied_before_an_order_does_not_reveal_it(pages: Pages, difference: dict[str, str]) -> None:
    attacker = await (await pages.guest()).start_checkout("cup")
    path = await order_and_lose_response(pages, attacker)  # the victim uses a copy of the same cookies
    await (await attacker.open("/checkout")).submit("order", ORDER | difference)
    assert (attacker.url.path, await count_orders(pages)) == ("/cart", 1)
    assert (await attacker.open(path)).url.path != path
