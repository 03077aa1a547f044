"""The home page settings and its WebP banner, which are updated together."""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import asdict

import kvstore
from services.contracts.home import HomeSettings

HOME_KEY: Final = b"orders/shop/home"
BANNER_KEY: Final = b"orders/shop/banner"


class StoredHome(HomeSettings, frozen=True, tag_field="v", tag=1):
    pass


decode_home = msgspec.json.Decoder(StoredHome).decode


def home_from_record(record: kvstore.Record | None) -> HomeSettings:
    return HomeSettings() if record is None else HomeSettings(**asdict(decode_home(record.value)))
