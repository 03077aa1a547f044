"""What a shopper does in our storefront. These steps must also work in the previous release."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from bench.visit.browser import Browser

ACCOUNT_LINK = b'href="/account"'
PAID_MARKER = b"<dt>Paid</dt>"
RELOAD_INTERVAL_S = 1.0  # rarely needed, because the checkout already waits for the payment
_ADDRESS = {"name": "Anna Weber", "line1": "Lindenstraße 1", "postal_code": "10115", "city": "Berlin"}


async def sign_in(browser: Browser, email: str, password: str) -> None:
    await browser.open("sign in", "/sign-in")
    await browser.press("sign in", "Sign in", {"email": email, "password": password})
    browser.expect(ACCOUNT_LINK)


async def add_to_cart(browser: Browser, product_path: str) -> None:
    await browser.open("product", product_path)
    await browser.press("cart", "Add to cart")


async def open_checkout(browser: Browser) -> None:
    """Go through the cart to the checkout, for delivery to Germany."""
    await browser.open("cart", "/cart")
    await browser.press("checkout", "Go to checkout", {"country": "DE"})
    if b'name="quoted_country" value="DE"' not in browser.page:  # the checkout preselected a saved foreign address
        await browser.press("checkout", "Use this country", {"address": "new", "country": "DE"})


async def submit_order(browser: Browser, email: str, choices: Mapping[str, str] = {}) -> None:
    """Submit the open checkout form. Use a new `email` for each order, because emails are limited per recipient."""
    await browser.press("order and pay", "Order and pay", {**_ADDRESS, "email": email, **choices})


def is_paid(browser: Browser) -> bool:
    """Return whether the open order page shows the payment. Raises BenchError if it shows a problem instead."""
    if PAID_MARKER in browser.page:
        return True
    browser.expect(b'role="alert"', is_shown=False)
    return False


async def order_and_pay(browser: Browser, email: str, choices: Mapping[str, str] = {}) -> None:
    """Submit the open checkout form, and reload the order's page until it is paid. The caller sets a timeout."""
    await submit_order(browser, email, choices)
    while not is_paid(browser):
        await asyncio.sleep(RELOAD_INTERVAL_S)
        await browser.open("order and pay", browser.path)
    browser.expect(b"% tax<")
