"""Compares the events in a store with the history of its records."""

from __future__ import annotations

import json
import re
from collections import Counter, defaultdict
from typing import Any
from urllib.parse import unquote

import msgspec

import kvstore
from services.contracts.catalogue.products import quote_segment
from services.contracts.events import ORDER_TYPES, USER_TYPES
from services.orders.catalogue.catalogue import Catalogue
from services.orders.records.products import reserved_key
from services.orders.records.public_events import EVENT_LOG
from services.orders.records.stock import read_in_flight
from services.users.records import EVENTS

_STOCK_FIELDS = ("on_hand", "reserved", "allocated")
# (key pattern, subject type) for each record whose changes must emit an event. The pattern captures the subject's id.
_TRACKED_KEYS = (
    (re.compile(r"orders/(?:order-event|order-note)/(\d+)/"), "orders"),
    (re.compile(r"orders/user-orders/\d+/\d+/(\d+)"), "orders"),
    (re.compile(r"orders/product/0*(\d+)"), "products"),
    (re.compile(r"orders/(?:stock|units)/([^/]+)"), "stock"),
    (re.compile(r"users/(?:user|address)/(\d+)"), "users"),
)


def assert_has_type(data: dict[str, Any], kind: type) -> None:
    """Assert that event data matches its OpenAPI type and has no extra fields."""
    assert json.loads(msgspec.json.encode(msgspec.convert(data, kind))) == data


async def check_changes_emit_events(store: kvstore.Client) -> set[re.Pattern[str]]:
    """Check that every change emitted an event in its transaction, and that stock events add up to the stock levels.

    The store must not have been compacted. Return the key patterns that no change matched.
    """
    subjects: dict[int, set[str]] = defaultdict(set)
    stock: Counter[str] = Counter()
    for log, types in ((EVENT_LOG, ORDER_TYPES), (EVENTS, USER_TYPES)):
        async for record in store.scan(prefix=log.prefix):
            for event in log.events_of(record):
                assert_has_type(event.data, types[event.type])
                assert "@" not in str(event.data)
                subjects[event.revision].add(event.subject)
                if event.type == "stock.changed":
                    stock.update({f"{event.subject}/{name}": event.data[name] for name in _STOCK_FIELDS})
    skus = {unquote(counter.key.decode().split("/")[2]) async for counter in store.scan(prefix=b"orders/units/")}
    levels = await Catalogue(store).stocks(sorted(skus), for_staff=True)
    assert stock == Counter(
        {
            f"stock/{quote_segment(sku)}/{name}": getattr(level, name)
            for sku, level in levels.items()
            for name in _STOCK_FIELDS
        }
    )
    last_revision = max(subjects)
    matched_patterns = set()
    async with store.watch(b"", b"", from_revision=1) as changes:
        async for change in changes:
            for pattern, kind in _TRACKED_KEYS:
                if match := pattern.match(change.key.decode(errors="replace")):
                    matched_patterns.add(pattern)
                    if f"{kind}/{quote_segment(name := unquote(match[1]))}" not in subjects[change.revision]:
                        # Moving in-flight units to this counter leaves the levels unchanged (`records/stock.py`).
                        assert change.key == reserved_key(name), f"{change.key!r} changed without emitting an event"
                        before, after = [await _reserved(store, name, change.revision - offset) for offset in (1, 0)]
                        assert before == after, f"{change.key!r} changed without emitting an event"
            if change.revision >= last_revision:
                break
    return {pattern for pattern, _ in _TRACKED_KEYS} - matched_patterns


async def _reserved(store: kvstore.Client, sku: str, revision: int) -> int:
    counter = await store.get(reserved_key(sku), revision=revision)
    return (int(counter.value) if counter else 0) + (await read_in_flight(store, revision))[sku]
