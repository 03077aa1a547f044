"""The time zone for the shop's pages, emails and invoices."""

from __future__ import annotations

import os
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import kvstore


def shop_zone(default: str = "UTC") -> ZoneInfo:
    """Return the zone in SHOP_TIME_ZONE, or `default` if it is unset. Raises `kvstore.StartupError`."""
    name = os.environ.get("SHOP_TIME_ZONE") or default
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError):
        raise kvstore.StartupError(
            f"unknown time zone {name}: set SHOP_TIME_ZONE to a name such as Asia/Tokyo"
        ) from None
