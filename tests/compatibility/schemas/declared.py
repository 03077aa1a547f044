"""Schema changes since the last release, under the names that `test_schemas.py` reports. Emptied at each release."""

from __future__ import annotations

from typing import Final

from services.shared.store.migrations import Release

# Written only once the gate is enabled. For example: "orders.records.orders.Order.gift_note": RELEASE_4_1
GATED: Final[dict[str, Release]] = {}

# Written immediately. Say what the last release does with each, and why that does no harm.
HARMLESS: Final[dict[str, str]] = {}
