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
| `pages` | the pages in the browser. It writes nothing, and reads the records that `/cluster` shows |
| `audit` | `python -m services audit`. It reads what the others read, but no keys |
| `backup` | `kvstore backup`, which reads everything |
| `seed` | `python -m services seed`. Only a shop for tests needs it |
| `redis` | `kvstore redis`, if programs use the store as a Redis server. The shop does not |
"""

from __future__ import annotations

from collections.abc import Set
from typing import Final

from msgspec import Struct

from services.orders.catalogue.indexes import CATEGORIES, SKUS, WORDS
from services.orders.catalogue.records import PICTURES, PRODUCTS, on_hand_key
from services.orders.checkout.carts import active_carts_of, cart_key, carts_of
from services.orders.order.records import (
    ADDRESSES,
    ATTENTION,
    DECODERS,
    EVENTS,
    NOTES,
    OPEN_RETURNS,
    STATE_INDEX,
    inbox_key,
    order_key,
    part_prefix,
    user_orders_of,
)
from services.orders.payments.reconciliation_rounds import BEGUN
from services.pages.cluster.readable import SHOWN
from services.shared.private_files import ADMIN
from services.shared.store.audit_log import AUDIT, about, activity_of
from services.shared.store.idempotency import ANSWERS
from services.shared.store.personal_data import SHOP_KEYS, customer_key, erased_key
from services.shared.store.sessions import sessions_of
from services.shared.web.app import READY_KEY
from services.shared.web.ended_sessions import ENDED
from services.shared.web.signing_keys import CURRENT_KEY, KEY_PREFIX
from services.shared.work.jobs import CLAIMS, JOBS, PARKED, jobs_of
from services.users.email_index import EMAILS
from services.users.records import (
    NEWEST,
    QUEUE,
    ROLES,
    USERS,
    addresses_of,
    email_change_key,
    known_key,
    mailed_of,
    secured_key,
)
from services.users.throttle import REGISTRATION, AttemptCounter

Prefixes = Set[bytes]


class Rights(Struct, frozen=True):
    """The prefixes of the records that a program may read, and of those that it may write."""

    read: Prefixes
    write: Prefixes


def _kinds(*keys: bytes) -> Prefixes:
    """Return the prefixes of some kinds of records. Each kind is given by any of its keys."""
    return {key[: key.index(b"/") + 1] for key in keys}


def _rights(both: Prefixes, *, read: Prefixes = frozenset(), write: Prefixes = frozenset()) -> Rights:
    return Rights(both | read, both | write)


_PRODUCTS: Final = _kinds(PRODUCTS, CATEGORIES, WORDS, SKUS, PICTURES)
_STOCK: Final = _kinds(on_hand_key(""))
_CARTS: Final = _kinds(cart_key(0), carts_of(0), active_carts_of(0))
_ORDERS: Final = _kinds(
    order_key(0), user_orders_of(0), STATE_INDEX, ATTENTION, OPEN_RETURNS, EVENTS, ADDRESSES, NOTES,
    *(part_prefix(kind.machine.noun, 0) for kind in DECODERS),
)  # fmt: skip
_ACCOUNTS: Final = _kinds(
    USERS, NEWEST, ROLES, EMAILS, known_key(0), addresses_of(0), mailed_of(0), email_change_key(0), secured_key(0),
    erased_key(0), activity_of(0), AttemptCounter(REGISTRATION, "").key,
)  # fmt: skip
_SESSIONS: Final = _kinds(sessions_of(0), ENDED)
_WORK_OF_STAFF: Final = _kinds(AUDIT, about(""))
_SIGNING_KEYS: Final = {KEY_PREFIX, CURRENT_KEY}
_CUSTOMER_KEYS: Final = _kinds(customer_key(0))
_JOBS_OF_USERS: Final = _kinds(jobs_of(QUEUE))
# The kinds of these jobs begin with the name of their queue.
_CLAIMS_OF_USERS: Final = {b"%b%b." % (prefix, QUEUE.encode()) for prefix in (CLAIMS, PARKED)}

_USERS: Final = _rights(
    _ACCOUNTS | _SESSIONS | _WORK_OF_STAFF | _SIGNING_KEYS | _CUSTOMER_KEYS | {SHOP_KEYS}
    | _JOBS_OF_USERS | _CLAIMS_OF_USERS,
    read={READY_KEY},
    write={JOBS},  # workers remove an erased customer from the orders
)  # fmt: skip

_ORDERS_OF_CUSTOMERS: Final = _rights(
    _PRODUCTS | _STOCK | _CARTS | _ORDERS | _kinds(inbox_key("", ""), ANSWERS) | {SHOP_KEYS, JOBS, PARKED},
    # It checks tokens and sessions, and finds the orders of an email.
    read=_SESSIONS | _SIGNING_KEYS | {READY_KEY, EMAILS, *_kinds(erased_key(0))},
    # Staff give parked jobs back, also those of the user service.
    write=_WORK_OF_STAFF | _JOBS_OF_USERS,
)

_WORKER: Final = _rights(
    _STOCK | _ORDERS | _CARTS | _kinds(BEGUN) | {JOBS, CLAIMS, PARKED},  # erasure also deletes carts
    read={READY_KEY},
)

RIGHTS: Final[dict[str, Rights]] = {
    "users": _USERS,
    "orders": _ORDERS_OF_CUSTOMERS,
    "worker": _WORKER,
    "pages": _rights(frozenset(), read={*SHOWN, READY_KEY}),
    "audit": _rights(
        frozenset(), read=(_USERS.read | _ORDERS_OF_CUSTOMERS.read | _WORKER.read) - _SIGNING_KEYS - _CUSTOMER_KEYS
    ),
    "backup": _rights(frozenset(), read={b""}),
    "seed": _rights(_USERS.read | _PRODUCTS | _STOCK),
    "redis": _rights({b"redis/"}),
}

NOT_IN_EVERY_SHOP: Final = frozenset({"seed", "redis"})
COMMANDS: Final = dict.fromkeys(("create-staff", "flash-sale", "rotate-keys", "rotate-master-key", "shoppers"), "users")


def key_of(command: str) -> str:
    """Return the name of the access key that a command of `python -m services` uses."""
    return command if command in RIGHTS else COMMANDS.get(command, ADMIN)
