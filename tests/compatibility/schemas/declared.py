"""Schema changes since the last release, under the names that `test_schemas.py` reports. Emptied at each release."""

from __future__ import annotations

from typing import Final

from services.orders.records.releases import RELEASE_3_2
from services.shared.store.migrations import Release

# Written only once the gate is enabled. For example: "orders.records.orders.Order.gift_note": RELEASE_3_2
GATED: Final[dict[str, Release]] = {
    "orders.records.orders.Order.is_exported": RELEASE_3_2,
}

# Written immediately. Say what the last release does with each, and why that does no harm.
HARMLESS: Final[dict[str, str]] = {
    "event.store.alarm": "3.1.0 acknowledges and ignores unknown events. The owner gets no email, as before.",
    "key.orders/shop/store-alarm/": "3.1.0 never reads these records, which only trigger an email to the owner.",
    "key.orders/buyer-queue/counters": "3.1.0 has a waiting room of its own, and never reads these records.",
    "key.orders/buyer-queue/used/": "3.1.0 has a waiting room of its own, and never reads these records.",
    "shared.queue.counters.Counters": "It is stored only under orders/buyer-queue/.",
    "orders.staff.index.Position.recent": "3.1.0 drops it, and readers then list all blocks, as 3.1.0 does.",
    "key.orders/restore-confirmation": "3.1.0 never reads it, and sees an open restore until all orders are marked.",
    "orders.fulfilment.restore_confirmation.Confirmation": "It is stored only in orders/restore-confirmation.",
    "key.*migration/approved/": "It is written only together with a position that makes 3.1.0 stop itself.",
    "pages.visitor.cookie.Memory.cart_copy": "3.1.0 drops this copy, and the next read of the cart restores it.",
    "pages.visitor.cookie.Memory.paid_order": "3.1.0 drops it, which only lowers a page's priority during a flood.",
}
