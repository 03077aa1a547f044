"""The exported tables. The CSV files, the load scripts and the documentation all follow from these declarations.

Only declared columns are exported, so a new field of a record cannot leak. Owners' queries depend on the names.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from msgspec import Struct

INTEGER: Final = "BIGINT"
TEXT: Final = "TEXT"
BOOLEAN: Final = "BOOLEAN"
DATE: Final = "DATE"
TIME: Final = "TIMESTAMPTZ"


class Sensitive(StrEnum):
    """Data that is exported only with the command-line option of this name."""

    PERSONAL_DATA = "personal-data"
    PASSWORD_HASHES = "password-hashes"  # noqa: S105  # an option, not a secret


class Column(Struct, frozen=True):
    """A column, whose value is the record's attribute `source` (by default `name`) unless `rows.py` computes it."""

    name: str
    sql_type: str
    meaning: str
    source: str = ""
    requires: Sensitive | None = None

    @property
    def description(self) -> str:
        return f"{self.meaning} (only with --{self.requires})" if self.requires else self.meaning


class Table:
    def __init__(self, name: str, meaning: str, *columns: Column) -> None:
        self.name = name
        self.meaning = meaning
        self.columns = columns
        self.personal_columns = [column.name for column in columns if column.requires is Sensitive.PERSONAL_DATA]


def _personal(name: str, meaning: str, sql_type: str = TEXT) -> Column:
    return Column(name, sql_type, meaning, requires=Sensitive.PERSONAL_DATA)


_ID: Final = Column("id", INTEGER, "Unique in this table")
_CUSTOMER_ID: Final = Column("customer_id", INTEGER, "Refers to customers.id, unless the account was erased")
_ORDER_ID: Final = Column("order_id", INTEGER, "Refers to orders.id")
_PRODUCT_ID: Final = Column("product_id", INTEGER, "Refers to products.id")
_NUMBER: Final = Column("number", INTEGER, "Counts from 1 within the order")
_SKU: Final = Column("sku", TEXT, "The variant's stock keeping unit")
_STATE: Final = Column("state", TEXT, "The state, as in the API")
_CURRENCY: Final = Column("currency", TEXT, "Refers to currencies.code")
_CREATED_AT: Final = Column("created_at", TIME, "When it was created", "created_ms")
_UPDATED_AT: Final = Column("updated_at", TIME, "When it last changed", "updated_ms")
_RATE_MEANING: Final = "In thousandths of a percent: 19 % is 19000"
_POSTAL_ADDRESS: Final = (
    _personal("name", "The recipient"),
    _personal("line1", "The first address line"),
    _personal("line2", "The second address line"),
    _personal("district", "The district"),
    _personal("postal_code", "The postal code"),
    _personal("city", "The city"),
    _personal("region", "The state or province"),
    _personal("country", "The ISO 3166-1 code"),
    _personal("phone", "The phone number"),
)

CURRENCIES: Final = Table(
    "currencies",
    "All current currencies. Every amount in the other tables is an integer in minor units, such as cents.",
    Column("code", TEXT, "The ISO 4217 code"),
    Column("minor_units", INTEGER, "The divisor for amounts: 100 for EUR, and 1 for JPY"),
)
CUSTOMERS: Final = Table(
    "customers",
    "Accounts, including those of staff. Guests and erased accounts have no row.",
    _ID,
    Column("role", TEXT, "customer, staff or admin"),
    Column("language", TEXT, "The language that the user chose", "chosen_language"),
    Column("is_email_verified", BOOLEAN, "A link sent to the email address has been used"),
    Column("is_blocked", BOOLEAN, "Staff have blocked the account"),
    _CREATED_AT,
    _personal("email", "The email address"),
    _personal("name", "The full name"),
    _personal("age", "The age in years, if given", INTEGER),
    _personal("blocked_reason", "Why the account is blocked"),
    Column("password_hash", TEXT, "Argon2id in PHC format, or NULL for staff", requires=Sensitive.PASSWORD_HASHES),
)
ADDRESSES: Final = Table(
    "addresses",
    "The customers' address books. Empty without --personal-data.",
    _ID,
    _CUSTOMER_ID,
    _CREATED_AT,
    *_POSTAL_ADDRESS,
)
CREDIT_BALANCES: Final = Table(
    "credit_balances",
    "Store credit by customer and currency.",
    _CUSTOMER_ID,
    _CURRENCY,
    Column("available", INTEGER, "The amount that the customer can spend"),
    Column("held", INTEGER, "The amount reserved for payments in progress"),
)
CREDIT_ENTRIES: Final = Table(
    "credit_entries",
    "The store credit statements.",
    _CUSTOMER_ID,
    Column("number", INTEGER, "Counts from 1 for each customer"),
    _ORDER_ID,
    Column("operation", TEXT, "What changed the credit, such as grant, hold or refund"),
    _CURRENCY,
    Column("amount", INTEGER, "The change in available credit, which may be negative"),
    _CREATED_AT,
)
PRODUCTS: Final = Table(
    "products",
    "Products, including drafts and archived ones.",
    _ID,
    Column("handle", TEXT, "The name in URLs"),
    Column("name", TEXT, "The current name"),
    Column("brand", TEXT, "The brand"),
    Column("description", TEXT, "The description in HTML"),
    Column("tags", TEXT, "A JSON array"),
    Column("metadata", TEXT, "A JSON object"),
    Column("is_active", BOOLEAN, "False for drafts and archived products"),
    _CREATED_AT,
    _UPDATED_AT,
)
VARIANTS: Final = Table(
    "variants",
    "The products' current variants. A product without options has one.",
    _SKU,
    _PRODUCT_ID,
    Column("options", TEXT, "A JSON object that maps each option to its value"),
    _CURRENCY,
    Column("price", INTEGER, "The current price"),
    Column("tax_class", TEXT, "The class in the tax table"),
    Column("barcode", TEXT, "The barcode"),
    Column("weight_g", INTEGER, "The weight in grams, or 0"),
    Column("is_active", BOOLEAN, "It can be ordered while its product is active"),
)
STOCK: Final = Table(
    "stock",
    "Stock levels of every SKU, including those of removed variants.",
    _SKU,
    _PRODUCT_ID,
    Column("is_counted", BOOLEAN, "Stock is tracked"),
    Column("on_hand", INTEGER, "Units for sale. Negative if a stock count found fewer units than orders hold"),
    Column("reserved", INTEGER, "Units held for unpaid orders"),
    Column("allocated", INTEGER, "Units held for paid, unshipped orders"),
)
COUPONS: Final = Table(
    "coupons",
    "Coupons.",
    Column("code", TEXT, "The code that customers enter"),
    Column("percentage", INTEGER, "The discount in percent, or 0", "percent"),
    Column("amount", INTEGER, "The fixed discount, or 0"),
    _CURRENCY,
    Column("goods_min", INTEGER, "The minimum price of the goods"),
    Column("starts_at", TIME, "When it becomes valid"),
    Column("ends_at", TIME, "When it expires"),
    Column("total_limit", INTEGER, "The maximum number of uses, or 0 for no limit", "limit"),
    Column("customer_limit", INTEGER, "The same for each customer"),
    Column("used", INTEGER, "The uses that count towards total_limit"),
    Column("is_active", BOOLEAN, "False if staff have disabled it"),
)
ORDERS: Final = Table(
    "orders",
    "All orders, including unpaid and cancelled ones. Prices and tax are those at placement.",
    _ID,
    Column("number", TEXT, "The order number that customers see"),
    Column("customer_id", INTEGER, f"{_CUSTOMER_ID.meaning}. NULL for a guest"),
    _STATE,
    _CREATED_AT,
    _UPDATED_AT,
    _CURRENCY,
    Column("prices", TEXT, "gross if unit prices, discounts and shipping include tax, or else net", "quote.prices"),
    Column("tax_country", TEXT, "The destination, unless the price is the same everywhere", "quote.country"),
    Column("coupon", TEXT, "Refers to coupons.code", "quote.coupon"),
    Column("subtotal", INTEGER, "The sum of unit price times quantity", "quote.subtotal"),
    Column("discount", INTEGER, "The coupon's discount", "quote.discount"),
    Column("shipping", INTEGER, "The shipping cost", "quote.shipping_price"),
    Column("tax", INTEGER, "The tax on goods and shipping", "quote.tax"),
    Column("total", INTEGER, "The amount payable, including tax"),
    Column("captured", INTEGER, "The amount paid"),
    Column("refunded", INTEGER, "The amount refunded, including pending refunds"),
    Column("charged_back", INTEGER, "The amount in open and lost disputes", "disputes.taken"),
    Column("is_erased", BOOLEAN, "The buyer's personal data is erased, or about to be"),
    _personal("email", "The buyer's email address"),
    _personal("buyer_name", "The buyer's name, if given. The recipient is in order_addresses"),
    _personal("note", "The buyer's note to the shop"),
    _personal("cancel_reason", "Why it was cancelled"),
    _personal("metadata", "A JSON object"),
)
ORDER_LINES: Final = Table(
    "order_lines",
    "The products in each order.",
    _ORDER_ID,
    _NUMBER,
    _SKU,
    Column("name", TEXT, "The variant's name at placement"),
    Column("quantity", INTEGER, "Units ordered"),
    Column("unit_price", INTEGER, "The price of one unit, before the discount"),
    Column("discount", INTEGER, "The line's share of the order's discount"),
    Column("tax_rate", INTEGER, _RATE_MEANING, "rate"),
    Column("tax", INTEGER, "The tax included in total"),
    Column("total", INTEGER, "The amount payable, after the discount"),
    Column("shipped", INTEGER, "Units in transit or delivered"),
    Column("cancelled", INTEGER, "Units cancelled"),
    Column("returned", INTEGER, "Units received back"),
)
ORDER_ADDRESSES: Final = Table(
    "order_addresses",
    "The addresses of orders and their invoices. Empty without --personal-data.",
    _ORDER_ID,
    Column("kind", TEXT, "shipping, billing (only if it differs) or invoice"),
    Column("invoice_number", INTEGER, "Refers to invoices.number, if kind is invoice"),
    *_POSTAL_ADDRESS,
)
PAYMENTS: Final = Table(
    "payments",
    "Payment attempts, including failed ones.",
    _ORDER_ID,
    _NUMBER,
    _STATE,
    Column("provider", TEXT, "The payment method"),
    Column("charge", TEXT, "The provider's id for the payment"),
    _CURRENCY,
    Column("amount", INTEGER, "The amount requested"),
    Column("captured", INTEGER, "The amount received"),
    _CREATED_AT,
    _UPDATED_AT,
    _personal("reference", "What staff entered when marking it as paid"),
)
GRANTS: Final = Table(
    "grants",
    "Granted refunds, which the shop owes unless their state is withdrawn. The payouts are in refunds.",
    _ORDER_ID,
    _NUMBER,
    _STATE,
    Column("origin", TEXT, "The cause, such as a return"),
    _CURRENCY,
    Column("amount", INTEGER, "The amount granted"),
    Column("tax", INTEGER, "The tax included in amount"),
    Column("outstanding", INTEGER, "The part for which no refund is pending or paid"),
    _CREATED_AT,
    _personal("reason", "Why it was granted"),
)
REFUNDS: Final = Table(
    "refunds",
    "Payouts to customers. Money has moved if the state is succeeded or settled_outside.",
    _ORDER_ID,
    _NUMBER,
    Column("payment_number", INTEGER, "Refers to payments.number in the same order", "attempt"),
    Column("grant_number", INTEGER, "Refers to grants.number in the same order, if it pays a grant"),
    _STATE,
    Column("origin", TEXT, "shop, provider, or chargeback (recorded only by 1.0.0)"),
    Column("to_credit", BOOLEAN, "It is paid as store credit"),
    _CURRENCY,
    Column("amount", INTEGER, "The amount, including tax"),
    _CREATED_AT,
    _UPDATED_AT,
    _personal("reason", "Why it was issued"),
    _personal("note", "How staff sent the money, or why it bounced"),
)
SHIPMENTS: Final = Table(
    "shipments",
    "Parcels.",
    _ORDER_ID,
    _NUMBER,
    _STATE,
    _CREATED_AT,
    _UPDATED_AT,
    _personal("carrier", "The carrier, as entered by staff"),
    _personal("tracking", "The tracking number"),
    _personal("reason", "Why the delivery failed"),
)
SHIPMENT_LINES: Final = Table(
    "shipment_lines",
    "The contents of each parcel.",
    _ORDER_ID,
    Column("shipment_number", INTEGER, "Refers to shipments.number in the same order"),
    _SKU,
    Column("quantity", INTEGER, "Units sent"),
    Column("is_replacement", BOOLEAN, "The units are a free replacement"),
)
INVOICES: Final = Table(
    "invoices",
    "Invoices, credit notes and bookkeeping entries, except those still waiting for their number.",
    Column("number", INTEGER, "Unique in this table"),
    Column("printed_number", TEXT, "The number as shown on the document"),
    _ORDER_ID,
    Column("kind", TEXT, "The type of document, such as invoice or credit_note"),
    Column("sign", INTEGER, "1, -1 or 0. Multiply amounts by it before adding them up", "kind.sign"),
    Column("refers_to", INTEGER, "The number of the document that it corrects or replaces"),
    Column("issued_at", TIME, "When it was issued"),
    Column("issued_on", DATE, "The date on the document, in the shop's time zone"),
    _CURRENCY,
    Column("tax", INTEGER, "The tax included in total"),
    Column("total", INTEGER, "The amount, which is never negative"),
)
INVOICE_LINES: Final = Table(
    "invoice_lines",
    "The lines of each document in invoices.",
    Column("invoice_number", INTEGER, "Refers to invoices.number"),
    Column("number", INTEGER, "Counts from 1 within the document"),
    Column("kind", TEXT, "goods, shipping or amount"),
    _SKU,
    Column("name", TEXT, "The name of the goods"),
    Column("quantity", INTEGER, "Units invoiced"),
    Column("tax_rate", INTEGER, _RATE_MEANING, "amount.rate"),
    Column("tax", INTEGER, "The tax included in total", "amount.tax"),
    Column("total", INTEGER, "The amount, after any discount", "amount.gross"),
)

TABLES: Final = (
    CURRENCIES, CUSTOMERS, ADDRESSES, CREDIT_BALANCES, CREDIT_ENTRIES, PRODUCTS, VARIANTS, STOCK, COUPONS, ORDERS,
    ORDER_LINES, ORDER_ADDRESSES, PAYMENTS, GRANTS, REFUNDS, SHIPMENTS, SHIPMENT_LINES, INVOICES, INVOICE_LINES,
)  # fmt: skip
