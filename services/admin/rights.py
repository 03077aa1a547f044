"""Which records each program of the shop may read and write in the store.

`python -m services access` gives each program an access key with these rights. The tests of the services also run with
them. So if a program uses a record of another service, a test fails with `access_denied`.

A right is a prefix of keys. Each service has one prefix, and may only append to its audit log. The key `ready` is not a
record: a read of it shows that the store has a quorum.

| access key | is for |
|---|---|
| `users` | the user service, and the commands that do a part of its work |
| `orders` | the order service |
| `worker` | the workers of the order service |
| `pages` | the pages in the browser. It reads and writes no record, and only asks the nodes for their state |
| `audit` | `python -m services audit`. It reads the records of both services, and has no master key |
| `backup` | `kvstore backup`, which reads everything |
| `shop-backup` | the backup process of a shop on one machine. It also writes its own state |
| `examples` | programs of your own beside the shop of `make run`, such as those of the README |
| `redis` | `kvstore redis`, if programs use the store as a Redis server. The shop does not |
"""

from __future__ import annotations

from collections.abc import Set
from typing import Any, Final

from msgspec import Struct

from services.orders.records.backups import BACKUP_KEY
from services.shared.local_shop import EXAMPLES_KEY
from services.shared.serving.app import READY_KEY
from services.shared.store.audit_log import RETENTION_S, audit_prefix
from services.shared.store.owners import Service

Prefixes = Set[bytes]
EXAMPLES_PREFIX: Final = b"my/"
SHOP_BACKUP: Final = "shop-backup"


class Rights(Struct, frozen=True):
    """The prefixes of the records that a program may read, and of those that it may write. Below `append`, it may only
    create records, and they last for the time of the audit log."""

    read: Prefixes
    write: Prefixes
    append: Prefixes = frozenset()

    def as_arguments(self) -> dict[str, Any]:
        """Return the arguments of `access_add` and `access_change` that give these rights."""
        prefixes = {"read": sorted(self.read), "write": sorted(self.write), "append": sorted(self.append)}
        return {**prefixes, "retention_s": RETENTION_S if self.append else 0}


def _owner(*services: Service) -> Rights:
    """Return the rights of a program that works with all records of these services."""
    own = {service.prefix for service in services}
    return Rights(own | {READY_KEY}, own, {audit_prefix(service) for service in services})


RIGHTS: Final[dict[str, Rights]] = {
    "users": _owner(Service.USERS),
    "orders": _owner(Service.ORDERS),
    "worker": _owner(Service.ORDERS),
    "pages": Rights({READY_KEY}, frozenset()),
    "audit": Rights({service.prefix for service in Service}, frozenset()),
    "backup": Rights({b""}, frozenset()),
    SHOP_BACKUP: Rights({b""}, {BACKUP_KEY}),
    EXAMPLES_KEY: Rights({EXAMPLES_PREFIX}, {EXAMPLES_PREFIX}),
    "redis": Rights({b"redis/"}, {b"redis/"}),
}

NOT_IN_EVERY_SHOP: Final = frozenset({EXAMPLES_KEY, SHOP_BACKUP, "redis"})
# The programs that use the cluster of a service, if each service has its own.
PROGRAMS: Final = {
    Service.USERS: ("users", "audit", "backup"),
    Service.ORDERS: ("orders", "worker", "pages", "audit", "backup"),
}
