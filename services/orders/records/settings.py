"""The shop's name, logo and legal pages. Records other than images are JSON, with the format version in `v`.

| key, after `orders/shop/` | holds |
|---|---|
| `identity` | `StoredShop` |
| `logo` | a PNG file, updated together with `identity`, which contains its hash |
| `text/{name}/{language}` | `StoredText` |
| `title/{name}/{language}` | `StoredTitle`: lets the footer list pages without reading their content |
| `home`, `banner` | see `home.py` |
| `test-mail` | `StoredTestEmail` |
| `owner` | `StoredOwner`, present only if an email address is set |
| `unsent` | `PendingDigest` (`emails/owner.py`), including the email cursor. If it is lost, old emails are resent |
| `alarm/{kind}`, `store-alarm/{kind}` | `StoredAlert` |
| `user-incident/{kind}` | empty and short-lived: the user service has reported an incident |
| `backup` | `StoredBackup` (`backups.py`) |
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import astuple, replace

import kvstore
from services.contracts.addresses import EU_COUNTRIES
from services.contracts.shop import AlertKind, OwnerMailsBody, PageLink, ShopBody, TextBody
from services.orders.records.invoices import SETTINGS_KEY, decode_settings
from services.orders.records.prices import TABLES_KEY, StoredTables, decode_tables
from services.shared.events.records import UNKNOWN_GRANT, Grant
from services.shared.language import shop_language
from services.shared.store.ids import now_ms, timestamp
from services.shared.store.owners import Service
from services.shared.store.personal_data import SHOP, personal_data
from services.shared.store.records import record_of, revision_of

IDENTITY_KEY: Final = b"orders/shop/identity"
LOGO_KEY: Final = b"orders/shop/logo"
TEXTS: Final = b"orders/shop/text/"
TITLES: Final = b"orders/shop/title/"
TEST_EMAIL_KEY: Final = b"orders/shop/test-mail"
OWNER_KEY: Final = b"orders/shop/owner"
UNSENT_KEY: Final = b"orders/shop/unsent"
STORE_ALARMS: Final = b"orders/shop/store-alarm/"
USER_INCIDENTS: Final = b"orders/shop/user-incident/"


class StoredShop(ShopBody, frozen=True, tag_field="v", tag=1):
    """`read_shop` derives `is_in_eu`, `charges_vat` and `pages` from other records, and ignores their stored values."""


class StoredText(Struct, frozen=True, tag_field="v", tag=1):
    text: str
    title: str = ""
    is_html: bool = False


class StoredTitle(PageLink, frozen=True, tag_field="v", tag=1):
    pass


class StoredTestEmail(Struct, frozen=True, tag_field="v", tag=1):
    """The result of the latest test email. `route` identifies the server and sender used."""

    route: str
    sent_ms: int
    failure: str


class StoredOwner(OwnerMailsBody, frozen=True, tag_field="v", tag=1):
    """The owner's email settings. `grant` identifies the admin who saved them.

    An empty `language` follows the shop's, which owners often set only after the first start.
    """

    grant: Grant = UNKNOWN_GRANT

    def body(self) -> OwnerMailsBody:
        """Return the settings with the language that currently applies."""
        return OwnerMailsBody(self.email, self.language or shop_language(), self.kinds)


class StoredAlert(Struct, frozen=True, tag_field="v", tag=1):
    raised_ms: int


decode_alert = msgspec.json.Decoder(StoredAlert).decode
decode_shop = msgspec.json.Decoder(StoredShop).decode
decode_text = msgspec.json.Decoder(StoredText).decode
decode_title = msgspec.json.Decoder(StoredTitle).decode
decode_test_email = msgspec.json.Decoder(StoredTestEmail).decode


def alert_key(kind: AlertKind) -> bytes:
    return f"orders/shop/alarm/{kind}".encode()


def texts_prefix(name: str) -> bytes:
    return TEXTS + f"{name}/".encode()


def shop_from_record(record: kvstore.Record | None) -> ShopBody:
    stored = StoredShop() if record is None else decode_shop(record.value)
    return ShopBody(stored.name, stored.logo, stored.colour, stored.shows_name)


async def read_text(store: kvstore.Client, name: str, language: str) -> tuple[TextBody, int] | None:
    """Return a page's text and revision, or None if it does not exist. Raises `KvError`.

    A missing translation falls back to the shop's language and then to any other, with revision 0.
    """
    prefix = texts_prefix(name)
    reads = [kvstore.Range(prefix + code.encode()) for code in (language, shop_language())]
    reads.append(kvstore.Range(prefix, kvstore.prefix_end(prefix), 1))
    exact, default, fallback = (result.records for result in (await store.txn(success=reads)).ranges)
    if not fallback:
        return None
    record = (exact or default or fallback)[0]
    body = TextBody(record.key.removeprefix(prefix).decode(), *astuple(decode_text(record.value)))
    return body, record.mod_revision if exact else 0


async def read_owner(store: kvstore.Client) -> StoredOwner:
    return await owner_from_record(store, await store.get(OWNER_KEY))


async def owner_from_record(store: kvstore.Client, record: kvstore.Record | None) -> StoredOwner:
    return await personal_data(store, Service.ORDERS).decode(StoredOwner, record.value) if record else StoredOwner()


async def owner_write(store: kvstore.Client, owner: StoredOwner) -> kvstore.Operation:
    if not owner.email:
        return kvstore.Delete(OWNER_KEY)
    return kvstore.Put(OWNER_KEY, await personal_data(store, Service.ORDERS).encode(owner, SHOP))


async def read_shop(store: kvstore.Client) -> ShopBody:
    """Return the settings that every page and email needs. Raises `KvError`."""
    return (await read_shop_and_revision(store))[0]


async def read_shop_and_revision(store: kvstore.Client) -> tuple[ShopBody, tuple[int, ...]]:
    """Return the shop settings and the parts of their ETag, starting with the identity's revision. Raises `KvError`."""
    reads = map(kvstore.Range, (IDENTITY_KEY, TABLES_KEY, SETTINGS_KEY))
    *results, titles = (await store.txn(success=[*reads, kvstore.Range(TITLES, kvstore.prefix_end(TITLES))])).ranges
    identity, prices, invoicing = map(record_of, results)
    pages = tuple(PageLink(*astuple(decode_title(record.value))) for record in titles.records)
    tables = decode_tables(prices.value) if prices else StoredTables()
    country = tables.home or (decode_settings(invoicing.value).seller.address.country if invoicing else "")
    charges_vat = _charges_tax_now(tables)
    shop = replace(shop_from_record(identity), is_in_eu=country in EU_COUNTRIES, charges_vat=charges_vat, pages=pages)
    others = sum(map(revision_of, (prices, invoicing, *titles.records)))
    return shop, (revision_of(identity), others, int(charges_vat))


def _charges_tax_now(tables: StoredTables) -> bool:
    """Return whether a tax rate above 0 is in force. A small business may enter next year's rates in advance."""
    now = timestamp(now_ms())
    started_rates = sorted(
        (row for row in tables.tax_rates if (row.starts_at or "") <= now), key=lambda row: row.starts_at or ""
    )
    return any({(country, row.tax_class): row.rate for row in started_rates for country in row.countries}.values())
