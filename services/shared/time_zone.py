"""The time zone for the shop's pages, emails and invoices."""

from __future__ import annotations

import os
from typing import Annotated
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from msgspec import Meta

import kvstore

ZoneName = Annotated[str, Meta(pattern=r"\A[A-Za-z][A-Za-z0-9/_+-]{0,63}\Z", examples=["Europe/Berlin"])]


def find_zone(name: str) -> ZoneInfo | None:
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError):
        return None


def shop_zone(default: str = "UTC") -> ZoneInfo:
    """Return the zone in SHOP_TIME_ZONE, or `default` if it is unset. Raises `kvstore.StartupError`."""
    name = os.environ.get("SHOP_TIME_ZONE") or default
    if (zone := find_zone(name)) is None:
        raise kvstore.StartupError(f"unknown time zone {name}: set SHOP_TIME_ZONE to a name such as Asia/Tokyo")
    return zone
