"""Which records each program of the shop may read and write in the store.

`python -m services access` gives each program an access key with these rights. The tests of the services also run with
them. So if a program begins to use a kind of record that is missing here, a test fails with `access_denied`.

A right is a prefix of keys. The right to write alone only allows to put records. To delete them, or to add to a number,
a program also has to read them.

| access key | is for |
|---|---|
| `users` | the user service, and the commands that do a part of its work (`COMMANDS`) |
| `orders` | the order service |
| `worker` | workers |
| `pages` | the pages in the browser. It reads and writes no record. `/cluster` only asks the nodes for their state |
| `audit` | `python -m services audit`. It reads what the others read, but no keys |
| `backup` | `kvstore backup`, which reads everything |
| `seed` | `python -m services seed`. Only a shop for tests needs it |
| `redis` | `kvstore redis`, if programs use the store as a Redis server. The shop does not |
"""

from __future__ import annotations

from collections.abc import Set
from typing import Final

from msgspec import Struct

from services.shared.private_files import ADMIN
from services.shared.store.owners import Service
from services.shared.web.app import READY_KEY

Prefixes = Set[bytes]


class Rights(Struct, frozen=True):
    """The prefixes of the records that a program may read, and of those that it may write."""

    read: Prefixes
    write: Prefixes


def _owner(*services: Service, read: Prefixes = frozenset(), write: Prefixes = frozenset()) -> Rights:
    """Return the rights of a program that works with all records of these services."""
    own = {service.prefix for service in services}
    return Rights(own | {READY_KEY} | read, own | write)


# What the order service still reads of the user service.
_NOT_CUT_YET: Final = {
    b"users/signing-key",  # coupling 1
    b"users/session/",  # coupling 2
    b"users/ended-session/",  # coupling 3
    b"users/erased-user/",  # coupling 5
}

RIGHTS: Final[dict[str, Rights]] = {
    "users": _owner(Service.USERS, write={b"orders/job/"}),  # coupling 4
    "orders": _owner(Service.ORDERS, read=_NOT_CUT_YET),
    "worker": _owner(Service.ORDERS),
    "pages": Rights({READY_KEY}, frozenset()),
    "audit": Rights({service.prefix for service in Service}, frozenset()),
    "backup": Rights({b""}, frozenset()),
    "seed": _owner(*Service),
    "redis": Rights({b"redis/"}, {b"redis/"}),
}

NOT_IN_EVERY_SHOP: Final = frozenset({"seed", "redis"})
COMMANDS: Final = dict.fromkeys(("create-staff", "flash-sale", "rotate-keys", "shoppers"), "users")


def key_of(command: str) -> str:
    """Return the name of the access key that a command of `python -m services` uses."""
    return command if command in RIGHTS else COMMANDS.get(command, ADMIN)
