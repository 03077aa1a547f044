"""Record ownership. Every key starts with its owning service's prefix, so the services can share a cluster.

Service code spells out the prefix, as in `b"orders/cart/%d"`. Shared code takes the owner as an argument, as in
`AuditLog(store, Service.ORDERS)`.
"""

from __future__ import annotations

from enum import StrEnum

import kvstore


class Service(StrEnum):
    """A service that owns records. Order workers count as the order service, and the storefront owns none."""

    USERS = "users"
    ORDERS = "orders"

    def __init__(self, name: str) -> None:
        self.prefix = f"{name}/".encode()


def use_reserve(service: Service) -> kvstore.Delete:
    """Return a no-op delete that lets a transaction use a full store's reserve.

    Use only for essential writes, such as revocations, erasures, migrations and alerts.
    """
    return kvstore.Delete(service.prefix + b"nothing")
