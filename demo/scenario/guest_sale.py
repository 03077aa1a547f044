"""The third part of the demo: a guest buys with tax, shipping and a coupon, and gets an invoice."""

from __future__ import annotations

import uuid
from typing import Final

import msgspec

from demo.page.local_cluster import DemoFailed
from demo.shoppers.accounts import ADDRESS
from demo.shoppers.client import ServiceClient
from services.contracts.invoices import number_text
from services.contracts.orders import GuestOrderBody

_COUPON: Final = "WELCOME10"  # `python -m demo seed` loads it


async def sell_to_guest(orders: ServiceClient, sku: str) -> GuestOrderBody:
    """Order two units as a guest, for the total of a quote, and pay. The coupon is left out if staff have ended it."""
    wanted = {"lines": [{"sku": sku, "quantity": 2}]}
    quote = (
        await orders.send("POST", "/v1/quote", body={**wanted, "country": ADDRESS["country"], "coupon": _COUPON})
    ).body
    body = {
        **wanted,
        **({} if quote["problem"] else {"coupon": _COUPON}),
        "expected_total": quote["total"],
        "ship_to": ADDRESS,
        "contact": {"email": "guest@example.com", "language": "en"},
        "payment": {"token": "tok_ok"},
    }
    placed = await orders.send("POST", "/v1/guest-orders", body=body, key=uuid.uuid4().hex)
    return msgspec.convert(placed.body, GuestOrderBody)


async def invoice_of(orders: ServiceClient, sale: GuestOrderBody) -> str:
    """Return the number of the order's invoice, as it is printed. Raises `DemoFailed` while there is none."""
    documents = (await orders.send("GET", "/v1/orders/{}/documents", sale.order.id, token=sale.token)).body
    if not documents:
        raise DemoFailed("the order has no invoice")
    return number_text(documents[0]["number"])
