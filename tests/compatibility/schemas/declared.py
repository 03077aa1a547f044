"""Schema changes since the last release, under the names that `test_schemas.py` reports. Emptied at each release."""

from __future__ import annotations

from typing import Final

from services.orders.records.releases import RELEASE_3_3
from services.shared.store.migrations import Release
from services.users import migrations as user_migrations

# Written only once the gate is enabled. For example: "orders.records.orders.Order.gift_note": RELEASE_3_3
GATED: Final[dict[str, Release]] = {
    "orders.records.orders.Attention.email_rejected": RELEASE_3_3,
    "orders.records.orders.Attention.refund_overdue": RELEASE_3_3,
    "orders.records.orders.Order.is_email_rejected": RELEASE_3_3,
    "event.service.incident": user_migrations.RELEASE_3_3,
    "key.orders/limited/bought/": RELEASE_3_3,
    "key.orders/limited/held/": RELEASE_3_3,
    "key.orders/limited/place/": RELEASE_3_3,
    "key.orders/limited/waiting/": RELEASE_3_3,
    "key.orders/limited/waitlist/": RELEASE_3_3,
    "orders.records.orders.Order.limited_release": RELEASE_3_3,
    "orders.records.places.Place": RELEASE_3_3,
    "orders.records.places.Waitlist": RELEASE_3_3,
    "orders.records.products.Item.is_limited_release": RELEASE_3_3,
    "orders.records.products.Product.is_limited_release": RELEASE_3_3,
}

# Written immediately. Say what the last release does with each, and why that does no harm.
HARMLESS: Final[dict[str, str]] = {
    "endpoint.shared /v1/waiting-jobs GET query": "the new parameter is optional, and sent only when staff ask for it",
    "key.*incident/": "3.2.0 never reads these records, and they expire by themselves after a rollback",
    "key.orders/shop/user-incident/": "3.2.0 never reads these records, and they expire within minutes",
    "shared.queue.messages.QueueStatus.waitlists": "Older pages ignore it, and it is empty until the finish",
    "key.orders/guest-cart/": "3.2.0 never reads these records, and they expire after a day",
    "pages.visitor.cookie.Memory.cart_number": "See `cart_secret`",
    "pages.visitor.cookie.Memory.cart_secret": "3.2.0 ignores and drops it, so the cart can be ordered twice as before",
}
