"""The values that the templates of order mails get. They have nothing that a customer has written."""

from __future__ import annotations

import re
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final
from urllib.parse import quote

from babel import Locale, UnknownLocaleError, numbers

from services.contracts.currencies import MINOR_DIGITS
from services.contracts.orders import PaymentFlow
from services.contracts.prices import PriceMode, rate_text
from services.orders.order.draft import FullOrder
from services.orders.order.mail_jobs import OrderMail

LINKS: Final = "order-links"  # the mail with the links to several orders
TEST_MAIL: Final = "test"

# By the first word of the carrier's name, in small letters.
_TRACKING: Final = {
    "dhl": "https://www.dhl.com/global-en/home/tracking.html?tracking-id=",
    "dpd": "https://tracking.dpd.de/status/en_US/parcel/",
    "fedex": "https://www.fedex.com/fedextrack/?trknbr=",
    "gls": "https://gls-group.eu/EU/en/parcel-tracking?match=",
    "royal": "https://www.royalmail.com/track-your-item#/tracking-results/",
    "ups": "https://www.ups.com/track?tracknum=",
    "usps": "https://tools.usps.com/go/TrackConfirmAction?tLabels=",
}

_OF_ORDER: Final = {
    "number": "1234",
    "link": "https://shop.example/",
    "lines": [{"name": "Lamp", "quantity": 1, "price": "€10.00"}],
    "discount": "€1.00",
    "shipping": "€2.90",
    "taxes": [{"rate": "19", "amount": "€1.90"}],
    "is_tax_included": True,
    "total": "€11.90",
}
_PARCEL: Final = {"parcel": [{"name": "Lamp", "quantity": 1}], "carrier": "DHL", "tracking": "1"}
# The values of each template, to try it.
EXAMPLES: Final[dict[str, dict[str, Any]]] = {
    OrderMail.RECEIVED: _OF_ORDER,
    OrderMail.PAYMENT_DUE: {**_OF_ORDER, "instructions": "IBAN DE00 1234"},
    OrderMail.PAID: _OF_ORDER,
    OrderMail.SHIPPED: {**_OF_ORDER, **_PARCEL, "tracking_link": "https://carrier.example/1"},
    OrderMail.REFUNDED: {**_OF_ORDER, "amount": "€5.00", "is_credit": False},
    OrderMail.REFUND_FAILED: {**_OF_ORDER, "amount": "€5.00", "is_credit": False},
    TEST_MAIL: {},
    LINKS: {"orders": [{"number": "1234", "link": "https://shop.example/"}]},
}


def values_of(found: FullOrder, kind: OrderMail, number: int, language: str, link: str) -> dict[str, Any]:
    """Return the values of a mail, as `EXAMPLES` has them. `link` leads to the order."""
    order, frozen = found.order, found.order.quote

    def money(amount: int) -> str:
        return _money(amount, order.currency, language)

    values: dict[str, Any] = {
        "number": order.number,
        "link": link,
        "lines": [
            {"name": line.name, "quantity": line.quantity, "price": money(line.unit_price * line.quantity)}
            for line in order.lines
        ],
        "discount": money(frozen.discount) if frozen.discount else "",
        "shipping": money(frozen.shipping_price) if frozen.shipping_price else "",
        "taxes": [{"rate": rate_text(one.rate), "amount": money(one.tax)} for one in frozen.by_rate if one.tax],
        "is_tax_included": frozen.prices is PriceMode.GROSS,
        "total": money(order.total),
    }
    if kind is OrderMail.PAYMENT_DUE:
        values["instructions"] = found.payments[number].instructions
    elif kind is OrderMail.SHIPPED:
        shipment, names = found.shipments[number], {line.sku: line.name for line in order.lines}
        values["parcel"] = [{"name": names[one.sku], "quantity": one.quantity} for one in shipment.lines]
        values["carrier"], values["tracking"] = shipment.carrier, shipment.tracking
        values["tracking_link"] = tracking_link(shipment.carrier, shipment.tracking)
    elif kind in (OrderMail.REFUNDED, OrderMail.REFUND_FAILED):
        refund = found.refunds[number]
        values["amount"] = money(refund.amount)
        values["is_credit"] = refund.to_credit or found.payments[refund.attempt].flow is PaymentFlow.ACCOUNT
    return values


def tracking_link(carrier: str, tracking: str) -> str:
    """Return the address of the carrier's page for a parcel, or an empty text if it is not known. For any carrier,
    staff may give that address as the tracking number."""
    if re.fullmatch(r"https://\S+", tracking):
        return tracking
    start = _TRACKING.get(carrier.strip().casefold().partition(" ")[0])
    return start + quote("".join(tracking.split()), safe="") if start and tracking else ""


@lru_cache(4096)  # Babel needs 0.1 ms, and most orders have the same prices
def _money(amount: int, currency: str, language: str) -> str:
    try:
        locale = Locale.parse(language, sep="-")
    except (ValueError, UnknownLocaleError):
        locale = Locale("en")
    major = Decimal(amount).scaleb(-MINOR_DIGITS.get(currency, 0))
    return numbers.format_currency(major, currency, locale=locale, decimal_quantization=False)
