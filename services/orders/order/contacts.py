"""How the shop reaches the customer of an order, and how a guest reaches the order.

A guest has no account. The shop knows two things of a guest:

- **A pseudonymous number for the IP address**, which is the order's `user_id`. An email is easy to invent and an IP
  address is not, so all per-customer limits use this number. Several guests may share it, and it grants no access.
- **A token for each order.** It has the id of the order and its `user_id`, signed with a key of the shop. Its holder is
  the customer on the endpoints of this one order. It is stateless, so it can be generated again for an email. It
  includes the counter `withdrawn_links`: staff revoke all earlier tokens by raising it. A restore may lose a
  revocation, so it revokes the tokens of all orders in the backup. The first use of such a token makes the shop email a
  new one.
"""

from __future__ import annotations

import hmac
import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import kvstore
from services.contracts.email_addresses import inbox_of
from services.contracts.orders import GUEST_IDS, ContactBody
from services.orders.records.damage import report_damage
from services.orders.records.orders import Order, ShipTo, address_key, decode_order, order_key
from services.orders.records.restores import RESTORE_KEY, Restore, read_restore, restore_in
from services.orders.rules.bodies import contact_body
from services.orders.rules.draft import Draft
from services.shared.auth.tokens import GUEST_TOKEN_PREFIX, Caller, Role, token_problem
from services.shared.http.client_addresses import address_bucket
from services.shared.store.ids import first_id, now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import PersonalData, personal_data
from services.shared.store.records import record_of
from services.shared.store.sealing import DECODE_ERRORS

TOKEN_LASTS_MS: Final = 731 * 24 * 3600 * 1000  # two years: so long a buyer in the EU may complain about goods
_TOKEN: Final = re.compile(rf"{GUEST_TOKEN_PREFIX}([0-9]{{1,16}})-([0-9]{{1,16}})-([0-9]{{1,16}})-[0-9a-f]{{32}}")


async def read_ship_to(store: kvstore.Client, order_id: int) -> ShipTo | None:
    """Return the addresses and the contact of an order, or None if it has none, or if they were erased."""
    record = await store.get(address_key(order_id))
    return None if record is None else await personal_data(store, Service.ORDERS).decode(ShipTo, record.value)


async def read_contacts(store: kvstore.Client, order_ids: Sequence[int]) -> dict[int, ContactBody]:
    """Return the contacts of those of these orders that have one, in the same sequence."""
    personal = personal_data(store, Service.ORDERS)
    contacts = {}
    for order_id, record in zip(order_ids, await store.get_many(map(address_key, order_ids)), strict=True):
        try:
            if record is not None:
                contacts[order_id] = contact_body(order_id, await personal.decode(ShipTo, record.value))
        except DECODE_ERRORS:
            await report_damage(store, address_key(order_id))
    return contacts


def is_own_mailbox(caller: Caller | None, contact: ShipTo | None) -> bool:
    """Return whether the caller has an account with a verified email, and the order has no other contact than that."""
    if caller is None or not caller.is_email_verified:
        return False
    return contact is None or not contact.email or caller.has_mailbox(inbox_of(contact.email))


async def confirmation_code(personal: PersonalData, order: Order) -> str:
    """Return the code with which a customer verifies the email address of an order. Only an email may have it."""
    suffix = f" {order.email_changed_ms}" if order.email_changed_ms else ""
    return await personal.pseudonym(f"order confirmation {order.id}{suffix}")


async def network_number(personal: PersonalData, address: str) -> int:
    """Return the number by which limits count an IP address, or 0 for an address of this machine. It is one of
    `GUEST_IDS`. Some 256 addresses of IPv4 have the same number, so even the shop cannot turn it back."""
    counted = address_bucket(address)
    return 0 if counted is None else await guest_number(personal, counted)


async def guest_number(personal: PersonalData, name: str) -> int:
    """Return the one of `GUEST_IDS` that stands for a name."""
    return GUEST_IDS[int(await personal.pseudonym(f"guest {name}"), 16) % len(GUEST_IDS)]


async def signed_token(personal: PersonalData, order_id: int, user_id: int, withdrawn_links: int = 0) -> str:
    """Return the token of the guest's order with these fields. It needs no escaping in a URL."""
    assert user_id in GUEST_IDS, "a link must not get around the sign-in of an account"
    start = f"{GUEST_TOKEN_PREFIX}{order_id}-{user_id}-{withdrawn_links}"
    return f"{start}-{await personal.pseudonym(f'order link {start}')}"


def link_number(order: Order, restore: Restore) -> int:
    """Return the lowest `withdrawn_links` that a valid token of this order has."""
    return max(order.withdrawn_links, restore.orders_ms if restore.has_restored(order.id) else 0)


def _replace_link(restore: Restore, draft: Draft) -> None:
    """Record that a restore has revoked the order's link. This change sends the new one."""
    draft.set(withdrawn_links=link_number(draft.order, restore))


async def verify_guest(
    store: kvstore.Client, apply: Callable[[int, Callable[[Draft], None]], Awaitable[bool]], token: str
) -> tuple[Caller, int]:
    """Return the guest that a token names, and the id of the order. `apply` is `OrderStore.apply`. Raises `Problem`:
    `invalid_token`, `token_expired`."""
    found = _TOKEN.fullmatch(token)
    order_id, user_id, withdrawn_links = map(int, found.groups()) if found else (0, 0, 0)
    personal = personal_data(store, Service.ORDERS)
    if user_id not in GUEST_IDS or not hmac.compare_digest(
        token, await signed_token(personal, order_id, user_id, withdrawn_links)
    ):
        raise token_problem("invalid_token", "This is not the token of an order: check that the link is complete")
    # The store is read only now, so that a forged token costs it nothing.
    stored, restored = (await store.txn(success=list(map(kvstore.Range, (order_key(order_id), RESTORE_KEY))))).ranges
    restore = restore_in(record_of(restored))
    if restored.is_from_backup(record_of(restored)):
        restore = await read_restore(store)
    order = decode_order(stored.records[0].value) if stored.records else None
    if order is not None and (lowest := link_number(order, restore)) > withdrawn_links:
        if lowest > order.withdrawn_links:
            with suppress(kvstore.Again):  # others kept changing the order. The next use of the link tries again
                await apply(order_id, partial(_replace_link, restore))
        raise token_problem(
            "invalid_token", "The shop has revoked this link: use that of a newer email, or ask the shop"
        )
    if order_id < first_id(now_ms() - TOKEN_LASTS_MS):
        raise token_problem("token_expired", "The link to this order is too old: ask the shop")
    return Caller(user_id, Role.CUSTOMER, link_number=withdrawn_links), order_id
