"""The store's records of the shop's name, logo and legal texts. All but the logo are JSON, with their version in `v`.

| key, after `orders/shop/` | holds |
|---|---|
| `identity` | `StoredShop` |
| `logo` | a PNG file. It changes together with `identity`, which has its hash |
| `text/{name}/{language}` | `StoredText` |
| `test-mail` | `StoredTestMail` |
| `alarm/{kind}` | `StoredAlarm` |
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec import Struct

import kvstore
from services.contracts.shop import Alarm, ShopBody, TextName

IDENTITY_KEY: Final = b"orders/shop/identity"
LOGO_KEY: Final = b"orders/shop/logo"
TEXTS: Final = b"orders/shop/text/"
TEST_MAIL_KEY: Final = b"orders/shop/test-mail"


class StoredShop(ShopBody, frozen=True, tag_field="v", tag=1):
    pass


class StoredText(Struct, frozen=True, tag_field="v", tag=1):
    text: str


class StoredTestMail(Struct, frozen=True, tag_field="v", tag=1):
    """The newest test mail. `route` names the server and the sender that it has tried."""

    route: str
    sent_ms: int
    failure: str


class StoredAlarm(Struct, frozen=True, tag_field="v", tag=1):
    raised_ms: int


decode_alarm = msgspec.json.Decoder(StoredAlarm).decode
decode_shop = msgspec.json.Decoder(StoredShop).decode
decode_text = msgspec.json.Decoder(StoredText).decode
decode_test_mail = msgspec.json.Decoder(StoredTestMail).decode


def alarm_key(alarm: Alarm) -> bytes:
    return f"orders/shop/alarm/{alarm}".encode()


def texts_of(name: TextName) -> bytes:
    return TEXTS + f"{name}/".encode()


def shop_in(record: kvstore.Record | None) -> ShopBody:
    stored = StoredShop() if record is None else decode_shop(record.value)
    return ShopBody(stored.name, stored.logo)


async def read_shop(store: kvstore.Client) -> ShopBody:
    """Return the name and the logo. Raises `KvError`."""
    return shop_in(await store.get(IDENTITY_KEY))
