"""Schema changes since the last release, under the names that `test_schemas.py` reports. Emptied at each release."""

from __future__ import annotations

from typing import Final

from services.orders.records.software_releases import RELEASE_3_4
from services.shared.store.migrations import Release

# Written only once the gate is enabled. For example: "orders.records.orders.Order.gift_note": RELEASE_3_4
GATED: Final[dict[str, Release]] = {
    "job.payment.is_best_effort": RELEASE_3_4,
    "key.orders/limited/mailbox/": RELEASE_3_4,
    "orders.records.limited_releases.Mailbox": RELEASE_3_4,
    "key.orders/release-start/": RELEASE_3_4,
    "orders.records.products.Item.starts_at": RELEASE_3_4,
    "orders.records.products.Product.starts_at": RELEASE_3_4,
}

# Written immediately. Say what the last release does with each, and why that does no harm.
HARMLESS: Final[dict[str, str]] = {
    "orders.api.admission._OrderedLines.lines": "It only inspects a request, and is never stored or sent.",
    "shared.queue.messages.QueueStatus.starts": "3.3.0 ignores it, and it is empty until the upgrade is finished.",
    "orders.records.backups.StoredBackup.has_check_failed": (
        "3.3.0 reads `has_failed`, which is set too. Its backup process drops the field, and repeats the check."
    ),
    "shared.incidents.kinds.IncidentKind.machine_failing": "3.3.0 reads kinds as strings, and shows no advice for it.",
    "shared.incidents.kinds.IncidentKind.payment_requests_rejected": (
        "3.3.0 reads kinds as strings, and reports this one without advice. After a rollback, it expires in three days."
    ),
}
