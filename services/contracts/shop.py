"""Shop-wide settings, such as the name, logo and legal texts, which the order service stores."""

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
from services.contracts.decisions import DecisionsBody
from services.shared.colours import text_colour_for
from services.shared.emails.rendering import SHOP_NAME
from services.shared.http.connections import create_connector
from services.shared.http.retries import retry_repeatable
from services.shared.language import shop_language
from services.shared.metering import unpaused
from services.shared.store.ids import Timestamp
from services.shared.store.sealing import Personal

NAME_CHARS_MAX: Final = 60  # fits on two lines of a phone's page header
TEXT_CHARS_MAX: Final = 60_000  # about twenty printed pages
PAGE_NAME_PATTERN: Final = "[a-z0-9][a-z0-9-]{0,59}"  # matches the last segment of a page's URL
PAGES_MAX: Final = 60  # across all languages; limited because the footer lists them
SHOP_CACHE_TTL_S: Final = 10.0  # how often each process refreshes the name and logo
_REQUEST_TIMEOUT_S: Final = 2.0  # after this, the page or email is rendered without the response
_BODY_BYTES_MAX: Final = 64 * 1024

T = TypeVar("T")
log = structlog.get_logger("services")

# The pattern also prevents injection into the stylesheet and emails.
Colour = Annotated[str, Meta(pattern=r"\A(#[0-9a-fA-F]{6})?\Z", description="Empty, or #rrggbb.", examples=["#8a2b52"])]


class PageLink(Struct, frozen=True):
    """A link to a custom page in one language."""

    name: str
    language: str
    title: str


class ShopBody(Struct, frozen=True):
    """The shop's public identity.

    - `name`: empty until the owner sets it.
    - `logo`: the logo's hash, or empty. The logo replaces the name unless `shows_name` is true.
    - `colour`: the colour of buttons and links, or empty for the default.
    - `is_in_eu`: derived from the home country in the price tables, or else from the seller's address.
    - `charges_vat`: true if a non-zero tax rate is in force.
    """

    name: str = ""
    logo: str = ""
    colour: Colour = ""
    shows_name: bool = False
    is_in_eu: bool = False
    charges_vat: bool = False
    pages: tuple[PageLink, ...] = ()

    def pages_in(self, language: str) -> list[PageLink]:
        """Return one link per custom page, preferring `language`, then the shop's language, then any other."""
        ranks = {shop_language(): 1, language: 0}
        ranked = sorted(self.pages, key=lambda page: (page.name, ranks.get(page.language, 2)))
        return [next(versions) for _, versions in groupby(ranked, lambda page: page.name)]

    @property
    def shown_name(self) -> str:
        return self.name or SHOP_NAME

    @property
    def logo_path(self) -> str:
        """The logo's path on the storefront, or "" if there is no logo."""
        return f"/logo?v={self.logo}" if self.logo else ""

    def crossed_out(self, item: VariantBody | ProductSummary) -> int:
        """Return the strikethrough price to show next to the current one, or 0."""
        price = item.prior_price if self.is_in_eu else item.former_price
        return price if price > item.price else 0

    def email_context(self, shop_url: str) -> dict[str, str]:
        """Return the email template variables. If the shop has no name, emails use the sender's."""
        values = {"shop_name": self.name, "shop_logo": self.logo and shop_url + self.logo_path}
        if self.colour:
            values |= {"shop_colour": self.colour, "shop_on_colour": text_colour_for(self.colour)}
        values["shop_shows_name"] = "yes" if self.shows_name else ""
        return {name: value for name, value in values.items() if value}


class TextName(StrEnum):
    """A legal text. `imprint` identifies the shop's operator and gives contact details."""

    TERMS = "terms"
    RETURNS = "returns"
    PRIVACY = "privacy"
    IMPRINT = "imprint"


class TextBody(Struct, frozen=True):
    """A legal text or custom page in one language. Legal texts have no `title`.

    `text` is sanitised HTML if `is_html` is true, and otherwise plain text.
    """

    language: str
    text: str
    title: str = ""
    is_html: bool = False


class Budget(Struct, frozen=True):
    """The limits for unpaid orders.

    - `stock_percent`: the share of stock that bank transfer and cash-on-delivery orders may reserve (100: no limit).
    - `orders`: has no effect.
    - `emails_per_hour`: caps emails about these orders, because hundreds of unwanted ones a day look like spam.
    """

    stock_percent: int = 25
    orders: int = 1000
    emails_per_hour: int = 50


class MailDelivery(StrEnum):
    """How emails are delivered: not at all, to local files, or through a mail server."""

    OFF = "off"
    FILES = "files"
    SMTP = "smtp"


class TestMailBody(Struct, frozen=True):
    """The result of a test email. `failure` explains why the server did not accept it, and is empty on success."""

    sent_at: Timestamp
    failure: str


class OwnerMailKind(StrEnum):
    """A category of owner notification. `attention` includes holds, chargebacks and manual refunds."""

    ORDERS = "orders"
    CANCELLATIONS = "cancellations"
    RETURNS = "returns"
    ATTENTION = "attention"
    ALERTS = "alarms"


class OwnerMailsBody(Struct, frozen=True):
    """The owner's notification settings. If `email` is empty, no notifications are sent."""

    email: Personal[str] = ""
    language: str = "en"
    kinds: tuple[OwnerMailKind, ...] = tuple(OwnerMailKind)


class Alarm(StrEnum):
    """A shop-wide problem that the owner is alerted to."""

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


# Use this name in code, because an alarm is the store's. The class keeps the name that the API has published.
AlertKind = Alarm


class AlarmBody(Struct, frozen=True):
    """An alert, and when it was last raised."""

    alarm: AlertKind
    raised_at: Timestamp


class BackupBody(Struct, frozen=True):
    """The latest backup. `age_seconds` is null if there is none, and may overestimate by up to ten seconds."""

    age_seconds: float | None
    has_failed: bool
    is_on_same_disk: bool


class LostBody(Struct, frozen=True):
    """The period whose changes were lost in a restore. `since` is null if the backup does not record it."""

    since: Timestamp | None
    until: Timestamp


class RestoreBody(Struct, frozen=True):
    """The restores awaiting confirmation by an admin. `orders` or `accounts` is null if that service has none.

    `are_payments_listed` is true once the providers have been searched for unknown payments after the latest restore.
    `orders_checked` is null unless a confirmation is continuing in the background, and then shows its progress.
    `unchecked_at` is the time of a start at which a rollback could not be ruled out, which also sets `is_open`.
    """

    is_open: bool
    noticed_at: Timestamp | None
    orders: LostBody | None
    accounts: LostBody | None
    are_payments_listed: bool
    orders_checked: int | None = None
    unchecked_at: Timestamp | None = None


class UnknownPaymentBody(Struct, frozen=True):
    """A payment that exists at the provider but not in the shop.

    `charge` is the provider's id for it. `amount` is what remains captured or authorised, in minor units.
    """

    order_id: int
    order_number: str
    attempt: int
    provider: str
    charge: str
    amount: int
    currency: str


class SetupBody(Struct, frozen=True):
    """Progress through the shop's setup checklist.

    - `has_shipping`: shipping rates exist, and cover every variant for sale.
    - `has_delivery_times`: shipping rates exist, and each specifies a delivery time.
    - `has_tax`: every non-export destination has a rate for every tax class on sale, or the owner has chosen to
      charge no tax.
    - `providers`: the names of the payment methods. Those in `test_providers` let anyone order without real money.
    - `test_mail`: the latest test email sent with the current server and sender, or null.
    - `shop_url`: the base URL for links in emails.
    - `texts`: the legal texts that exist in at least one language.
    - `survey`: which variants cannot be bought, and why. Large shops are sampled, which also affects `has_shipping` and
      `has_tax`.
    - `eu`: unmet consumer law requirements, or null if the shop is not in the EU.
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
    decisions: DecisionsBody = DecisionsBody()


def logo_hash(content: bytes) -> str:
    """Return the hash that identifies a logo in `ShopBody`."""
    return hashlib.blake2b(content, digest_size=8).hexdigest()


class ShopCache:
    """A per-process cache of the shop's identity. `read` fetches it, and returns None on failure."""

    def __init__(self, read: Callable[[], Awaitable[ShopBody | None]]) -> None:
        self.shop = ShopBody()
        self._read = read
        self._updated_at = float("-inf")
        self._lock = asyncio.Lock()

    def set(self, shop: ShopBody) -> None:
        """Replace the cached value."""
        self.shop, self._updated_at = shop, time.monotonic()

    async def get(self) -> ShopBody:
        """Return the cached value, first trying to refresh it if it is older than `SHOP_CACHE_TTL_S`."""
        async with unpaused(), self._lock:
            if time.monotonic() - self._updated_at >= SHOP_CACHE_TTL_S and not await self.refresh():
                self.set(self.shop)  # renew the stale value, so that queued emails don't each time out
        return self.shop

    async def refresh(self) -> bool:
        """Fetch the value again, and return whether that succeeded."""
        last_updated_at = self._updated_at
        shop = await self._read()
        if shop is not None and self._updated_at == last_updated_at:  # don't overwrite a concurrent update
            self.set(shop)
        return shop is not None


async def fetch_shop(orders_url: str) -> ShopBody | None:
    """Fetch the shop's identity from the order service. Return None if it is unavailable or `orders_url` is empty."""
    return await fetch_public(orders_url, "/v1/shop", ShopBody)


async def fetch_public(orders_url: str, path: str, body_type: type[T]) -> T | None:
    """Fetch a small public resource from the order service. Return None on failure or timeout."""
    if not orders_url:
        return None
    try:
        async with (
            asyncio.timeout(_REQUEST_TIMEOUT_S),
            aiohttp.ClientSession(connector=create_connector(), raise_for_status=True) as session,
            session.get(
                f"{orders_url.rstrip('/')}{path}", allow_redirects=False, middlewares=[retry_repeatable]
            ) as response,
        ):
            if not 0 < (response.content_length or 0) <= _BODY_BYTES_MAX:
                raise aiohttp.ClientPayloadError("Content-Length is missing or too large")
            return msgspec.json.decode(await response.read(), type=body_type)
    except (aiohttp.ClientError, TimeoutError, msgspec.DecodeError) as error:
        log.debug("request to the order service failed", path=path, error=str(error) or type(error).__name__)
        return None
