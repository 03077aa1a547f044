"""Invoices and credit notes, as the order service stores them and returns them. docs/shop/invoices.md has the rules."""

from __future__ import annotations

from datetime import date
from enum import StrEnum
from typing import Final

from msgspec import Struct

from services.contracts.addresses import PostalAddress
from services.contracts.prices import PriceMode, Taxed
from services.shared.store.ids import Timestamp

# A restore may lose documents, so a new series begins after it. Its first number is the time in seconds since 1970,
# followed by 000001. No shop issues a million documents a second, so no earlier series has come that far.
_SERIES_STEP: Final = 10**6
_LATER_SERIES: Final = 10**15  # such numbers are at least this


class Seller(Struct, frozen=True):
    """The shop, as its invoices name it. It has a `vat_id`, a `tax_number`, or both. `exemption` says why a sale
    without tax has none. `footer` stands at the end of each document."""

    address: PostalAddress
    vat_id: str = ""
    tax_number: str = ""
    exemption: str = ""
    footer: str = ""


class Invoicing(Struct, frozen=True):
    """The settings of invoices. While `is_on` is true, new orders get them. `time_zone` decides their dates,
    unless the shop has SHOP_TIME_ZONE. After an erasure, documents keep the buyer's address for `keep_years` after the
    end of their year."""

    seller: Seller
    is_on: bool
    time_zone: str
    keep_years: int

    def last_day_kept(self, issued_on: date) -> date:
        """Return the last day on which a document keeps the address of an erased customer."""
        return date(issued_on.year + self.keep_years, 12, 31)


class DocumentKind(StrEnum):
    """The reason for a document.

    - `invoice`: money was captured.
    - `cancellation`: staff issue the invoice again, or an order that was paid in parts is paid in full. This cancels
      the order's invoices, and a new one follows. No money goes back.
    - `credit_note`: a refund was granted.
    - `correction`: that grant was withdrawn, or its credit note is issued again.

    The other kinds are entries for the shop's own books. They have no tax, and customers do not see them.

    - `loss`: money was refunded twice. `recovery`: such money came back.
    - `dispute_opened`: the customer's bank has taken money back. `dispute_won`: it has returned the money.
      `dispute_lost`: it keeps the money. This last entry moves nothing.
    - `adjustment_in`, `adjustment_out`: a grant was settled in another way than by a refund of its charge: as store
      credit, outside the shop, or by a lost dispute. These move the amount to where the money went.
    """

    INVOICE = "invoice"
    CANCELLATION = "cancellation"
    CREDIT_NOTE = "credit_note"
    CORRECTION = "correction"
    LOSS = "loss"
    RECOVERY = "recovery"
    DISPUTE_OPENED = "dispute_opened"
    DISPUTE_WON = "dispute_won"
    DISPUTE_LOST = "dispute_lost"
    ADJUSTMENT_IN = "adjustment_in"
    ADJUSTMENT_OUT = "adjustment_out"

    @property
    def sign(self) -> int:
        """1 if the amount adds to the shop's money, -1 if it is taken off, and 0 if no money moves."""
        is_taken_off = self in ("cancellation", "credit_note", "loss", "dispute_opened", "adjustment_out")
        return 0 if self is DocumentKind.DISPUTE_LOST else -1 if is_taken_off else 1

    @property
    def is_for_customer(self) -> bool:
        return self in ("invoice", "cancellation", "credit_note", "correction")


class Reference(Struct, frozen=True):
    """An earlier document."""

    number: int
    issued_on: date


class Summary(Struct, frozen=True):
    """A document without its lines. No amount is negative: `kind` says which way the money went.

    - `number`: all documents have one series, which begins with 1 and has no gaps. A restore begins a new one.
    - `issued_on`: the day of `issued_at` in the shop's time zone. A higher number never has an earlier `issued_at`.
    - `provider`, `charge`: where the money moved. `provider` is `outside` if staff paid a grant by other means.
    - `refund`: the number of the granted refund (the grant), or 0.
    - `refers_to`: the credit note for a correction. For a credit note or a cancellation, it is the order's first
      invoice that was not cancelled before. For an invoice that is issued again, it is the one that it replaces.
    - `country`: where the goods go, or empty.
    """

    number: int
    kind: DocumentKind
    issued_at: Timestamp
    issued_on: date
    order_id: int
    currency: str
    total: int
    by_rate: tuple[Taxed, ...]
    country: str
    is_export: bool
    provider: str
    charge: str
    refund: int
    refers_to: Reference | None


class LineKind(StrEnum):
    """The subject of a line: units of a product, shipping, or an amount that names no units."""

    GOODS = "goods"
    SHIPPING = "shipping"
    AMOUNT = "amount"


class DocumentLine(Struct, frozen=True, omit_defaults=True):
    """A line of a document. `amount` is after the `discount`. `unit_price` and `discount` are gross or net, as the
    document's `prices` says. They are 0 unless the line has the whole of the order's line."""

    kind: LineKind
    amount: Taxed
    quantity: int = 1
    sku: str = ""
    name: str = ""
    unit_price: int = 0
    discount: int = 0


class Document(Struct, frozen=True):
    """An invoice, a credit note or another document. It never changes. The document of a refund has a line for each
    tax rate. `refunded_goods` and `refunds_shipping` say what the refund was for. `edition` counts how often the
    order's invoice was issued again before. If this is such an invoice, `sold_on` is the day of the first one.
    An invoice of a seller in the EU has `delivered_on`: the day of the first parcel, or else the day of the sale.
    A cancellation `is_printed_negative`, unless it was issued before 3.1.0."""

    summary: Summary
    seller: Seller
    order_number: str
    prices: PriceMode
    coupon: str
    lines: tuple[DocumentLine, ...]
    refunded_goods: tuple[str, ...]
    refunds_shipping: bool
    edition: int = 0
    sold_on: date | None = None
    delivered_on: date | None = None
    is_printed_negative: bool = False


class DocumentBody(Document, frozen=True, kw_only=True):
    """A document with its buyer. That is null if the order had no address, or if the time to keep it has ended."""

    buyer: PostalAddress | None


def number_text(number: int) -> str:
    """Return the number of a document as it is printed: "000042", or "1798302602-000042" after a restore."""
    series, place = divmod(number, _SERIES_STEP)
    return f"{series}-{place:06}" if number >= _LATER_SERIES else f"{number:06}"


def before_series(now_ms: int) -> int:
    """Return the number before the first one of a series that begins now."""
    return now_ms // 1000 * _SERIES_STEP


def begins_series(number: int) -> bool:
    """Return whether a series after a restore may begin with this number."""
    return number >= _LATER_SERIES and number % _SERIES_STEP == 1
