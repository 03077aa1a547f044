"""The demo's guest checkout, with tax, shipping, a coupon and an invoice."""

from __future__ import annotations

import uuid
from typing import Final

import msgspec

from demo.page.local_cluster import DemoFailed
from demo.shoppers.accounts import ADDRESS, VALID_CARD, order_body
from demo.shoppers.client import ServiceClient
from services.contracts.invoices import format_document_number
from services.contracts.orders import GuestOrderBody

_COUPON: Final = "WELCOME10"  # created by `python -m demo seed`


async def sell_to_guest(orders: ServiceClient, sku: str) -> GuestOrderBody:
    """Buy two units as a guest at the quoted total. The coupon is omitted if it is no longer valid."""
    cart = order_body({sku: 2})
    quote = (
        await orders.send("POST", "/v1/quote", body={**cart, "country": ADDRESS["country"], "coupon": _COUPON})
    ).body
    body = {
        **cart,
        **({} if quote["problem"] else {"coupon": _COUPON}),
        "expected_total": quote["total"],
        "ship_to": ADDRESS,
        "contact": {"email": "guest@example.com", "language": "en"},
        "payment": VALID_CARD,
    }
    response = await orders.send("POST", "/v1/guest-orders", body=body, key=uuid.uuid4().hex)
    return msgspec.convert(response.body, GuestOrderBody)


async def fetch_invoice_number(orders: ServiceClient, sale: GuestOrderBody) -> str:
    """Return the order's formatted invoice number. Raises `DemoFailed` if there is no invoice yet."""
    documents = (await orders.send("GET", "/v1/orders/{}/documents", sale.order.id, token=sale.token)).body
    if not documents:
        raise DemoFailed("the order has no invoice")
    return format_document_number(documents[0]["number"])
