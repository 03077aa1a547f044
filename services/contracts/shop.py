"""The shop's name, logo and legal texts. The order service keeps them, and the pages and all emails show them."""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Awaitable, Callable
from enum import StrEnum
from itertools import groupby
from typing import Annotated, Final, TypeVar

import aiohttp
import msgspec
import structlog
from msgspec import Meta, Struct

from services.contracts.catalogue.compliance import EuDuties
from services.contracts.catalogue.obstacles import Survey
from services.contracts.catalogue.product_lists import ProductSummary
from services.contracts.catalogue.products import VariantBody
from services.shared.colours import text_colour_for
from services.shared.emails.writing import SHOP_NAME
from services.shared.http.connections import create_connector
from services.shared.language import shop_language
from services.shared.store.ids import Timestamp
from services.shared.store.sealing import Personal

NAME_CHARS_MAX: Final = 60  # it fits into the head of a page on a phone, in two lines
TEXT_CHARS_MAX: Final = 60_000  # some twenty printed pages
PAGE_NAME: Final = "[a-z0-9][a-z0-9-]{0,59}"  # the pattern of the last part of a page's address
PAGES_MAX: Final = 60  # in all languages together, because the footer lists them
FRESH_S: Final = 10.0  # each process shows a new name or logo after about this time
_RESPONSE_WITHIN_S: Final = 2.0  # then a page or an email does without the response
_BODY_BYTES_MAX: Final = 64 * 1024

T = TypeVar("T")
log = structlog.get_logger("services")

# The pattern also protects the stylesheet and the emails, into which a colour is written.
Colour = Annotated[str, Meta(pattern=r"\A(#[0-9a-fA-F]{6})?\Z", description="Empty, or #rrggbb.", examples=["#8a2b52"])]


class PageLink(Struct, frozen=True):
    """A page of the owner in one language, without its text."""

    name: str
    language: str
    title: str


class ShopBody(Struct, frozen=True):
    """`name` is empty until the owner has given one. `logo` is the hash of the logo, or empty. `colour` is that of
    buttons and links, or empty for the default. A logo replaces the name, unless `shows_name` is true.

    `is_in_eu` follows from the shop's country in the price tables, or else from the seller's address. `charges_vat` is
    true if a tax rate above 0 is in force.
    """

    name: str = ""
    logo: str = ""
    colour: Colour = ""
    shows_name: bool = False
    is_in_eu: bool = False
    charges_vat: bool = False
    pages: tuple[PageLink, ...] = ()

    def pages_in(self, language: str) -> list[PageLink]:
        """Return each of the owner's pages once, in this language, or else in the shop's, or else in any."""
        ranks = {shop_language(): 1, language: 0}
        ranked = sorted(self.pages, key=lambda page: (page.name, ranks.get(page.language, 2)))
        return [next(versions) for _, versions in groupby(ranked, lambda page: page.name)]

    @property
    def shown_name(self) -> str:
        return self.name or SHOP_NAME

    @property
    def logo_path(self) -> str:
        """The path of the logo at the pages, or an empty text."""
        return f"/logo?v={self.logo}" if self.logo else ""

    def crossed_out(self, sold: VariantBody | ProductSummary) -> int:
        """Return the price to show crossed out beside the present one, or 0."""
        price = sold.prior_price if self.is_in_eu else sold.former_price
        return price if price > sold.price else 0

    def in_emails(self, shop_url: str) -> dict[str, str]:
        """Return the values for the templates of emails. Without a name, an email has that of its sender."""
        values = {"shop_name": self.name, "shop_logo": self.logo and shop_url + self.logo_path}
        if self.colour:
            values |= {"shop_colour": self.colour, "shop_on_colour": text_colour_for(self.colour)}
        values["shop_shows_name"] = "yes" if self.shows_name else ""
        return {name: value for name, value in values.items() if value}


class TextName(StrEnum):
    """A legal text. `imprint` says who runs the shop, and how to reach them."""

    TERMS = "terms"
    RETURNS = "returns"
    PRIVACY = "privacy"
    IMPRINT = "imprint"


class TextBody(Struct, frozen=True):
    """A legal text or another page of the owner, in one language. `text` is plain text with line feeds, or sanitised
    HTML if `is_html`. A legal text has no `title`."""

    language: str
    text: str
    title: str = ""
    is_html: bool = False


class Budget(Struct, frozen=True):
    """The limits for unpaid orders.

    - `stock_percent`: the share of a product that bank transfers and cash on delivery may reserve. 100 means no limit.
    - `orders`: ignored since 3.1.0.
    - `emails_per_hour`: about these orders. Mail servers notice hundreds of unwanted ones a day.
    """

    stock_percent: int = 25
    orders: int = 1000
    emails_per_hour: int = 50


class MailDelivery(StrEnum):
    """Where emails go: nowhere, into files on the machine, or to a mail server."""

    OFF = "off"
    FILES = "files"
    SMTP = "smtp"


class TestMailBody(Struct, frozen=True):
    """The result of a test email. `failure` says why the server has not taken it, or is empty."""

    sent_at: Timestamp
    failure: str


class OwnerMailKind(StrEnum):
    """The things of which the owner can be told. `attention` includes holds, chargebacks and refunds by hand."""

    ORDERS = "orders"
    CANCELLATIONS = "cancellations"
    RETURNS = "returns"
    ATTENTION = "attention"
    ALARMS = "alarms"


class OwnerMailsBody(Struct, frozen=True):
    """The address of the emails to the owner, their language, and their kinds. Without an `email`, there are none."""

    email: Personal[str] = ""
    language: str = "en"
    kinds: tuple[OwnerMailKind, ...] = tuple(OwnerMailKind)


class Alarm(StrEnum):
    """An alert: a problem of the whole shop that its owner must know about."""

    UNPAID_ORDERS = "unpaid_orders"
    UNPAID_MAILS = "unpaid_mails"
    RESTORED = "restored"
    DAMAGED_RECORD = "damaged_record"
    UNKNOWN_PAYMENT = "unknown_payment"
    BACKUP_FAILED = "backup_failed"
    BACKUP_ON_SAME_DISK = "backup_on_same_disk"
    DISK_FULL = "disk_full"
    DECLINED_CARDS = "declined_cards"
    ACCOUNT_EMAILS = "account_emails"
    STOCK_SHORT = "stock_short"
    API_KEY_CREATED = "api_key_created"
    OWNER_EMAIL_REMOVED = "owner_email_removed"
    UNMATCHED_WITHDRAWAL = "unmatched_withdrawal"


class AlarmBody(Struct, frozen=True):
    """An alert, and when it was last raised."""

    alarm: Alarm
    raised_at: Timestamp


class BackupBody(Struct, frozen=True):
    """The newest backup. `age_seconds` is null if there is none, and may be up to ten seconds too high."""

    age_seconds: float | None
    has_failed: bool
    is_on_same_disk: bool


class LostBody(Struct, frozen=True):
    """The time whose changes a restore has lost. `since` is null if the backup does not tell."""

    since: Timestamp | None
    until: Timestamp


class RestoreBody(Struct, frozen=True):
    """The restores that no admin has confirmed yet. `orders` and `accounts` are null if that service has none.
    `are_payments_listed`: the providers' books were searched for unknown payments since the last restore."""

    is_open: bool
    noticed_at: Timestamp | None
    orders: LostBody | None
    accounts: LostBody | None
    are_payments_listed: bool


class UnknownPaymentBody(Struct, frozen=True):
    """A payment of which only its provider knows. `charge` is its id there. `amount` is what the provider still has or
    holds, in minor units."""

    order_id: int
    order_number: str
    attempt: int
    provider: str
    charge: str
    amount: int
    currency: str


class SetupBody(Struct, frozen=True):
    """The state of the first steps of a shop.

    - `has_shipping`: there are shipping costs, and they fit each variant that is for sale.
    - `has_delivery_times`: there are shipping rates, and each has a delivery time.
    - `has_tax`: each country has a rate for each tax class that is for sale, or is listed for export. Or there are no
      rates, and the seller's details say why no tax is due.
    - `providers`: the names of the payment methods. With `test_providers`, anybody can order without real money.
    - `test_mail`: the newest test email through the present server and sender, or null.
    - `shop_url`: where the links in emails lead.
    - `texts`: the legal texts that exist in at least one language.
    - `survey`: which variants cannot be bought, and why. In a large shop it covers a sample, and so do `has_shipping`
      and `has_tax`.
    - `eu`: what consumer law still requires, or null if the shop is not in the EU.
    """

    has_name: bool
    has_shipping: bool
    has_delivery_times: bool
    has_tax: bool
    writes_invoices: bool
    providers: tuple[str, ...]
    test_providers: tuple[str, ...]
    mail: MailDelivery
    test_mail: TestMailBody | None
    has_owner_email: bool
    shop_url: str
    texts: tuple[TextName, ...]
    survey: Survey
    eu: EuDuties | None = None


def logo_hash(file: bytes) -> str:
    """Return the name of a logo in `ShopBody`."""
    return hashlib.blake2b(file, digest_size=8).hexdigest()


class KnownShop:
    """The name and the logo as a process has last read them. `read` returns None if it cannot tell."""

    def __init__(self, read: Callable[[], Awaitable[ShopBody | None]]) -> None:
        self.shop = ShopBody()
        self._read = read
        self._read_s = float("-inf")
        self._reading = asyncio.Lock()

    def take(self, shop: ShopBody) -> None:
        """Remember the result of a change."""
        self.shop, self._read_s = shop, time.monotonic()

    async def recent(self) -> ShopBody:
        """Return the name and the logo. If they are older than `FRESH_S`, try to read them again first."""
        async with self._reading:
            if time.monotonic() - self._read_s >= FRESH_S and not await self.refresh():
                self.take(self.shop)  # otherwise each waiting email would wait for the service too
        return self.shop

    async def refresh(self) -> bool:
        """Read them again, and return whether that has worked."""
        before_s, found = self._read_s, await self._read()
        if found is not None and self._read_s == before_s:  # a change that came meanwhile is newer
            self.take(found)
        return found is not None


async def ask_for_shop(orders_url: str) -> ShopBody | None:
    """Return the name and the logo from the order service, or None if it is unavailable or `orders_url` is empty."""
    return await read_public(orders_url, "/v1/shop", ShopBody)


async def read_public(orders_url: str, path: str, kind: type[T]) -> T | None:
    """Return a small public resource of the order service, or None if it cannot be read promptly."""
    if not orders_url:
        return None
    try:
        async with (
            asyncio.timeout(_RESPONSE_WITHIN_S),
            aiohttp.ClientSession(connector=create_connector(), raise_for_status=True) as session,
            session.get(f"{orders_url.rstrip('/')}{path}", allow_redirects=False) as response,
        ):
            if not 0 < (response.content_length or 0) <= _BODY_BYTES_MAX:
                raise aiohttp.ClientPayloadError("the response has no length, or is too long")
            return msgspec.json.decode(await response.read(), type=kind)
    except (aiohttp.ClientError, TimeoutError, msgspec.DecodeError) as error:
        log.debug("cannot read from the order service", path=path, error=str(error) or type(error).__name__)
        return None
