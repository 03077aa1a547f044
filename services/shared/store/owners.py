"""The services that own records. Each record has one owner, and its key begins with the owner's prefix.

A service writes the prefix into its own keys: `b"orders/cart/%d"`. Shared code is told whose records it keeps:
`AuditLog(store, Service.ORDERS)`. So both services can use one cluster, or each its own.
"""

from __future__ import annotations

from enum import StrEnum

import kvstore


class Service(StrEnum):
    """A service with records. The workers of the order service belong to it. The pages have no records."""

    USERS = "users"
    ORDERS = "orders"

    def __init__(self, name: str) -> None:
        self.prefix = f"{name}/".encode()


def from_reserve(service: Service) -> kvstore.Delete:
    """Return a no-op write that lets a transaction pass even if the store is full: the store has a reserve for those
    that delete something. Use it only for records that revoke somebody's access or erase their data, and for
    migrations."""
    return kvstore.Delete(service.prefix + b"nothing")
