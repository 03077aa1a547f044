"""Template values for order emails. Only the address and the withdrawal fields contain customer input."""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import datetime
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final, NamedTuple

from babel import Locale, UnknownLocaleError, dates, numbers

from services.contracts.addresses import PostalAddress, address_lines
from services.contracts.currencies import MINOR_DIGITS
from services.contracts.orders import GrantOrigin, LineItem, PaymentFlow, is_guest
from services.contracts.prices import PriceMode, format_rate, prorate_units
from services.contracts.shipping import tracking_link
from services.contracts.states import ReturnState, ShipmentState
from services.contracts.withdrawals import WithdrawalSource, WithdrawalState
from services.orders.emails.seller import LegalInfo
from services.orders.records.full_order import FullOrder
from services.orders.records.orders import Order, OrderLine, Payment, Return, Shipment
from services.orders.rules.bodies import needs_shipping, withdrawal_body
from services.orders.rules.notifications import CONFIRMATIONS, Notice, OrderEmail, cancelled_units
from services.shared.time_zone import shop_zone
from services.shared.transfer_image import transfer_image_name

OWNER_SUMMARY: Final = "owner-summary"
TEST_EMAIL: Final = "test"
# IDNA allows four kinds of dot.
_LINK_PATTERN: Final = re.compile(r"://|@|\w[.\u3002\uff0e\uff61][^\W\d]{2}|\d(\.\d+){3}")

# These promise or report a refund, which may have been sent in a period that a restore has lost.
REFUND_EMAILS: Final = (OrderEmail.CANCELLED, OrderEmail.LINES_CANCELLED, OrderEmail.EXPIRED, OrderEmail.REFUNDED)

_ORDER: Final = {
    "number": "1234",
    "link": "https://shop.example/",
    "lines": [{"name": "Lamp", "quantity": 1, "price": "€10.00"}],
    "discount": "€1.00",
    "shipping": "€2.90",
    "shipping_method": {"name": "Express", "days": "1–2", "details": "Signature required"},
    "is_pickup": False,
    "needs_shipping": True,
    "taxes": [{"rate": "19", "amount": "€1.90"}],
    "is_tax_included": True,
    "is_test": False,
    "total": "€11.90",
}
_SELLER: Final = {"seller": ["Lamps Ltd", "1 High Street", "Leeds", "United Kingdom"], "vat_id": "GB123456789"}
_CONFIRMATION: Final = {
    **_ORDER,
    "address": ["Ada Lovelace", "12 Bell Yard", "London", "United Kingdom"],
    **_SELLER,
    "has_terms": True,
}
_GOODS: Final = [{"name": "Lamp", "quantity": 1}]
_PAY_BY: Final = "31 Jan 2030 12:00 (Greenwich Mean Time)"
_MESSAGE: Final = "We are sorry."
_DOCUMENT: Final = "https://shop.example/orders/1/documents"
# Sample values for test-rendering each template.
EXAMPLES: Final[dict[str, dict[str, Any]]] = {
    OrderEmail.RECEIVED: {
        **_CONFIRMATION, "is_due_on_delivery": False, "needs_confirmation": False, "pay_by": _PAY_BY,
        "is_unreserved": False, "is_free": False,
    },
    OrderEmail.PAYMENT_DUE: {
        **_CONFIRMATION, "instructions": "IBAN DE00 1234", "pay_by": _PAY_BY, "is_unreserved": True,
        "has_qr_code": True,
    },
    OrderEmail.PAY_AGAIN: {**_ORDER, "pay_by": _PAY_BY},
    OrderEmail.AVAILABILITY: {**_ORDER, "pay_by": _PAY_BY, "is_sold_out": True, "is_due_on_delivery": False},
    OrderEmail.PAID: {**_CONFIRMATION, "document_link": _DOCUMENT},
    OrderEmail.SHIPPED: {
        **_ORDER, "parcel": _GOODS, "carrier": "DHL", "tracking": "1", "tracking_link": "https://carrier.example/1",
        "amount_due": "€11.90",
    },
    OrderEmail.PARCEL_FAILED: {
        **_ORDER, "goods": _GOODS, "came_back": False, "is_replacement": False, "is_undecided": True, "has_paid": True,
        "message": _MESSAGE,
    },
    OrderEmail.LINES_CANCELLED: {
        **_ORDER, "goods": _GOODS, "has_paid": True, "is_disputed": False, "message": _MESSAGE, "new_total": "€5.00",
        "is_refunded": False, "is_restored": True,
    },
    OrderEmail.CANCELLED: {
        **_ORDER, "has_paid": False, "is_disputed": False, "is_sold_out": False, "message": _MESSAGE,
        "may_have_paid": True, "may_be_reopened": True, "is_refunded": False, "is_restored": True,
    },
    OrderEmail.EXPIRED: {**_ORDER, "has_paid": False, "is_restored": True},
    OrderEmail.NEW_LINK: {**_ORDER, "is_account_deleted": False},
    OrderEmail.RETURN: {**_ORDER, **_SELLER, "goods": _GOODS, "state": "approved", "message": _MESSAGE},
    OrderEmail.INVOICE_REISSUED: {**_ORDER, "document_link": _DOCUMENT},
    OrderEmail.REFUNDED: {
        **_ORDER, "amount": "€5.00", "is_credit": False, "message": _MESSAGE, "document_link": _DOCUMENT,
        "is_cash": False, "is_restored": True,
    },
    OrderEmail.REFUND_FAILED: {**_ORDER, "amount": "€5.00", "is_credit": False, "is_owed": True},
    OrderEmail.REFUND_WITHDRAWN: {**_ORDER, "amount": "€5.00", "message": _MESSAGE},
    OrderEmail.WITHDRAWAL: {
        **_ORDER, "goods": _GOODS, "name": "Ada Lovelace", "email": "ada@example.com", "items": "", "message": "",
        "received_at": _PAY_BY, "is_partial": True, "is_unconfirmed": True,
    },
    TEST_EMAIL: {},
    OWNER_SUMMARY: {
        "alarms": ["restored"],
        "incident_advice": {},
        "topics": [
            {"name": "ship", "count": 2, "orders": [_ORDER]},
        ],
    },
}  # fmt: skip


def email_values(
    full_order: FullOrder,
    notice: Notice,
    language: str,
    link: str,
    ship_to: PostalAddress,
    legal: LegalInfo,
    message: str,
    *,
    is_restored: bool = False,
) -> dict[str, Any]:
    """Return the template values for an email (see `EXAMPLES`).

    `link` is the order's URL, and `message` comes from the job. The returned `message` and withdrawal fields are still
    encrypted.
    """
    order = full_order.order
    kind = notice.kind
    values = _summary_values(order, language, link)
    if kind is OrderEmail.NEW_LINK:
        values["is_account_deleted"] = order.forget_by_ms > 0 and not is_guest(order.user_id)
    if kind in REFUND_EMAILS:
        values["is_restored"] = is_restored
    if kind in CONFIRMATIONS:
        values["address"] = _trusted_address(order, kind, ship_to, language)
        values["has_terms"] = bool(legal.attachments)
    if kind in (*CONFIRMATIONS, OrderEmail.RETURN):
        seller = legal.invoicing.seller if legal.invoicing else None
        values["seller"] = _format_address(seller.address, language) if seller else []
        values["vat_id"] = seller.vat_id if seller else ""
    if kind in (OrderEmail.RECEIVED, OrderEmail.PAYMENT_DUE, OrderEmail.PAY_AGAIN, OrderEmail.AVAILABILITY):
        values["pay_by"] = _format_local_time(order.expires_ms, language, legal)
    if kind in (OrderEmail.PAID, OrderEmail.INVOICE_REISSUED, OrderEmail.REFUNDED):
        values["document_link"] = _document_link(full_order, notice.number, link)
    values |= _specific_values(full_order, notice, language, legal, message)
    return values


def _summary_values(order: Order, language: str, link: str) -> dict[str, Any]:
    """Return the values that every order email has. The figures omit units that were cancelled before payment."""

    def money(amount: int) -> str:
        return format_money(amount, order.currency, language)

    def percent(rate: int) -> str:
        return format_rate(rate).replace(".", numbers.get_decimal_symbol(_locale(language)))

    quote = order.quote
    method = quote.shipping_method
    days = method.days if method and not order.shipments else ""  # an estimate is misleading once goods have left
    figures = _charged_figures(order)
    return {
        "number": order.number,
        "link": link,
        "lines": [
            {"name": line.name, "quantity": quantity, "price": money(line.unit_price * quantity)}
            for line, quantity in figures.lines
        ],
        "discount": money(figures.discount) if figures.discount else "",
        "shipping": money(quote.shipping_price) if quote.shipping_price else "",
        "shipping_method": method and {"name": method.name, "days": days, "details": method.details},
        "is_pickup": quote.is_pickup,
        "needs_shipping": needs_shipping(order),
        "taxes": [{"rate": percent(rate), "amount": money(tax)} for rate, tax in figures.taxes.items() if tax],
        "is_tax_included": quote.prices is PriceMode.GROSS,
        "total": money(figures.total),
        "is_test": order.is_test,
    }


class _Figures(NamedTuple):
    """The lines with their quantities, and amounts in minor units. `taxes` is keyed by rate."""

    lines: list[tuple[OrderLine, int]]
    discount: int
    taxes: dict[int, int]
    total: int


def _charged_figures(order: Order) -> _Figures:
    """Return the figures of what the customer has paid or has to pay."""
    quote = order.quote
    taxes = {part.rate: part.tax for part in quote.by_rate}
    if order.captured >= order.total or order.owed == order.total:
        return _Figures([(line, line.quantity) for line in order.lines], quote.discount, taxes, order.total)
    discount = quote.discount
    for line in order.lines:
        cancelled = prorate_units(line, 0, line.cancelled)
        taxes[line.rate] = taxes.get(line.rate, 0) - cancelled.tax
        if line.discount:
            price = cancelled.gross if quote.prices is PriceMode.GROSS else cancelled.net
            discount -= line.unit_price * line.cancelled - price
    lines = [(line, line.quantity - line.cancelled) for line in order.lines if line.quantity > line.cancelled]
    return _Figures(lines, discount, taxes, order.owed)


def _trusted_address(order: Order, kind: OrderEmail, ship_to: PostalAddress, language: str) -> list[str]:
    """Return the address lines, or none if they would let an attacker send arbitrary text to any mailbox for free."""
    address = _format_address(ship_to, language)
    is_harmless = kind is OrderEmail.PAID and not any(map(_LINK_PATTERN.search, address))
    return address if order.is_proved or is_harmless else []


def _document_link(full_order: FullOrder, refund_number: int, link: str) -> str:
    """Return the URL of a refund's credit note, or of the invoice if `refund_number` is 0."""
    # The document is numbered asynchronously, so link to a page that looks it up on demand.
    page, _, token = link.partition("?")
    # A dashboard refund has no grant of its own, so use the newest.
    grant = refund_number and (full_order.refunds[refund_number].grant or full_order.order.grants)
    query = "&".join(filter(None, [f"refund={grant}" if grant else "", token]))
    return f"{page}/documents?{query}".removesuffix("?") if full_order.order.gets_documents else ""


def _specific_values(
    full_order: FullOrder, notice: Notice, language: str, legal: LegalInfo, message: str
) -> dict[str, Any]:
    """Return the values that describe the event which the email reports."""
    order = full_order.order
    match notice.kind:
        case OrderEmail.RECEIVED:
            return {
                "is_due_on_delivery": order.is_due_on_delivery,
                "is_unreserved": order.is_unreserved,
                "is_free": not order.total,
                "needs_confirmation": False,  # documented for merchants' own templates, through `EXAMPLES`
            }
        case OrderEmail.AVAILABILITY:
            return {"is_sold_out": order.is_reported_sold_out, "is_due_on_delivery": order.is_due_on_delivery}
        case OrderEmail.PAYMENT_DUE:
            return _transfer_values(order, full_order.payments[notice.number])
        case OrderEmail.SHIPPED:
            return _shipped_values(order, full_order.shipments[notice.number], language)
        case OrderEmail.PARCEL_FAILED:
            return _failed_parcel_values(order, full_order.shipments[notice.number], is_partial=bool(notice.detail))
        case OrderEmail.LINES_CANCELLED:
            return _cancellation_values(order, message) | _cancelled_lines_values(order, notice, language)
        case OrderEmail.CANCELLED:
            return _cancellation_values(order, message) | _cancelled_order_values(full_order)
        case OrderEmail.EXPIRED:
            return {"has_paid": order.captured > 0 and not order.is_test}
        case OrderEmail.RETURN:
            return _return_values(order, full_order.returns[notice.number])
        case OrderEmail.WITHDRAWAL:
            return _withdrawal_values(order, notice, language, legal)
        case OrderEmail.REFUND_WITHDRAWN:
            grant = full_order.grants[notice.number]
            return {"amount": format_money(grant.amount, order.currency, language), "message": grant.note}
        case OrderEmail.REFUNDED | OrderEmail.REFUND_FAILED:
            return _refund_values(full_order, notice, language)
        case _:
            return {}


def _transfer_values(order: Order, transfer: Payment) -> dict[str, Any]:
    return {
        "instructions": transfer.instructions,
        "has_qr_code": transfer.provider == "bank_transfer" and bool(transfer_image_name()),
        "is_unreserved": order.is_unreserved,
    }


def _shipped_values(order: Order, parcel: Shipment, language: str) -> dict[str, Any]:
    # The shop does not know how much of the cash is collected with each of several parcels.
    is_whole_order = sum(item.quantity for item in parcel.lines) == sum(
        line.quantity - line.cancelled for line in order.lines
    )
    is_cash_due = order.is_due_on_delivery and is_whole_order
    return {
        "amount_due": format_money(order.owed, order.currency, language) if is_cash_due else "",
        "parcel": _goods(order, parcel.lines or parcel.replacements),
        "carrier": parcel.carrier,
        "tracking": parcel.tracking,
        "tracking_link": tracking_link(parcel.carrier, parcel.tracking),
    }


def _failed_parcel_values(order: Order, parcel: Shipment, *, is_partial: bool) -> dict[str, Any]:
    return {
        "goods": _goods(order, parcel.missing if is_partial else parcel.goods or parcel.replacements),
        "came_back": parcel.state is ShipmentState.RETURNED_TO_SENDER,
        "is_replacement": bool(parcel.replacements),
        "is_undecided": order.is_in_progress and any(line.missed for line in order.lines),
        "has_paid": order.refundable > 0 and not order.is_test,
        "message": parcel.reason,
    }


def _cancellation_values(order: Order, message: str) -> dict[str, Any]:
    return {"is_disputed": order.disputes.taken > 0 and not order.is_test, "message": message}


def _refund_promise(order: Order, kept: int) -> dict[str, Any]:
    """Return whether the customer paid more than the `kept` minor units, and whether the excess is already back."""
    has_paid = order.captured > kept and not order.is_test
    is_refunded = has_paid and order.captured - order.refunded + order.refunds_pending <= kept
    return {"has_paid": has_paid, "is_refunded": is_refunded}


def _cancelled_lines_values(order: Order, notice: Notice, language: str) -> dict[str, Any]:
    return {
        "goods": _goods(order, cancelled_units(order, notice)),
        **_refund_promise(order, kept=order.owed),
        "new_total": format_money(order.owed, order.currency, language) if order.captured < order.owed else "",
    }


def _cancelled_order_values(full_order: FullOrder) -> dict[str, Any]:
    order = full_order.order
    has_transfer = any(payment.flow is PaymentFlow.TRANSFER for payment in full_order.payments.values())
    return {
        **_refund_promise(order, kept=0),
        "is_sold_out": _was_cancelled_as_sold_out(full_order) and not order.is_test,
        "may_have_paid": has_transfer or any(line.delivered for line in order.lines),
        "may_be_reopened": has_transfer and order.is_cancelled_by_shop,
    }


def _was_cancelled_as_sold_out(full_order: FullOrder) -> bool:
    order = full_order.order
    was_authorised = any(
        payment.authorised and payment.flow is not PaymentFlow.ON_DELIVERY for payment in full_order.payments.values()
    )
    return order.is_unreserved and order.is_cancelled_by_shop and was_authorised


def _return_values(order: Order, return_: Return) -> dict[str, Any]:
    is_received = return_.state in (ReturnState.PARTIALLY_RECEIVED, ReturnState.RECEIVED)
    return {
        "goods": _goods(order, return_.received if is_received else return_.awaited_lines),
        "state": return_.state.value,
        "message": return_.note,
    }


def _withdrawal_values(order: Order, notice: Notice, language: str, legal: LegalInfo) -> dict[str, Any]:
    withdrawal = order.withdrawals[notice.number - 1]
    # Order numbers are guessable, so knowing one must not be enough to send text to the customer.
    is_trusted = order.is_proved and withdrawal.source is not WithdrawalSource.NUMBER
    return {
        "name": withdrawal.name if is_trusted else "",
        "email": withdrawal.email if is_trusted else "",
        "items": withdrawal.items if is_trusted else "",
        "goods": _goods(order, withdrawal_body(withdrawal, order).lines),
        "received_at": _format_local_time(withdrawal.received_ms, language, legal),
        "is_partial": bool(withdrawal.items),
        "is_unconfirmed": withdrawal.state is WithdrawalState.UNCONFIRMED,
        "message": withdrawal.note if notice.detail else "",
    }


def _refund_values(full_order: FullOrder, notice: Notice, language: str) -> dict[str, Any]:
    order = full_order.order
    refund = full_order.refunds[notice.number]
    values: dict[str, Any] = {
        "amount": format_money(refund.amount, order.currency, language),
        "is_credit": refund.to_credit or full_order.payments[refund.attempt].flow is PaymentFlow.ACCOUNT,
    }
    if notice.kind is OrderEmail.REFUNDED:
        is_from_staff = refund.grant and full_order.grants[refund.grant].origin is GrantOrigin.STAFF
        values["is_cash"] = full_order.payments[refund.attempt].flow is PaymentFlow.ON_DELIVERY
        values["message"] = refund.reason if is_from_staff else ""
    else:  # a refund issued in the provider's dashboard may not correspond to a debt
        values["is_owed"] = order.outstanding >= refund.amount
    return values


def _goods(order: Order, items: Iterable[LineItem]) -> list[dict[str, Any]]:
    names = {line.sku: line.name for line in order.lines}
    return [{"name": names[item.sku], "quantity": item.quantity} for item in items]


def _format_local_time(at_ms: int, language: str, legal: LegalInfo) -> str:
    zone = shop_zone(legal.invoicing.time_zone if legal.invoicing else "UTC")
    return _format_datetime(datetime.fromtimestamp(at_ms // 1000, zone), _locale(language))


def _format_datetime(moment: datetime, locale: Locale) -> str:
    day = dates.format_date(moment, locale=locale)
    time = dates.format_time(moment, "short", locale=locale)
    return f"{day} {time} ({dates.get_timezone_name(moment, locale=locale)})"


def _format_address(address: PostalAddress, language: str) -> list[str]:
    return address_lines(address, _country_name(address.country, language), is_latin=not language.startswith("zh"))


@lru_cache(4096)  # Babel takes 0.1 ms per call, and prices repeat across orders
def format_money(amount: int, currency: str, language: str) -> str:
    major_units = Decimal(amount).scaleb(-MINOR_DIGITS.get(currency, 0))
    return numbers.format_currency(major_units, currency, locale=_locale(language), decimal_quantization=False)


@lru_cache(1024)
def _country_name(code: str, language: str) -> str:
    return str(_locale(language).territories.get(code, code))


@lru_cache(64)  # each new `Locale` reloads its data; bounded because customers choose the language
def _locale(language: str) -> Locale:
    try:
        return Locale.parse(language, sep="-")
    except (ValueError, UnknownLocaleError):
        return Locale("en")
