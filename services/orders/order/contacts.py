"""Order contact details and guest access tokens.

Guests have no account, and are identified in two ways:

- **A pseudonymous number derived from the IP address**, stored as the order's `user_id`. Per-customer limits use it,
  because IP addresses are harder to obtain than email addresses. Several guests may share it, and it grants no access.
- **A signed token per order**, which contains the order id and `user_id` and grants access to that order only. Tokens
  are stateless, so they can be regenerated for emails. They also contain the counter `withdrawn_links`, which staff
  increase to revoke earlier tokens. Restoring a backup may lose revocations, so it revokes the tokens of all restored
  orders, and so does replacing the link key. The first use of such a token triggers an email with a new one.

An account's orders accept tokens only once it has been erased, because its owner can then no longer sign in.

Only the first half of a token's signature depends on the link key. The second half never changes, so it identifies an
old token without granting access, and lets us reject an outsider's forgery without a read.
"""

from __future__ import annotations

import hmac
import re
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import kvstore
from services.contracts.email_addresses import base_address
from services.contracts.orders import GUEST_IDS, ContactBody
from services.orders.records.damage import report_damage
from services.orders.records.orders import Order, ShipTo, address_key, decode_order, order_key
from services.orders.records.restores import (
    RESTORE_KEY,
    Restore,
    read_restore,
    read_stored_restore,
    restore_from_record,
)
from services.orders.rules.bodies import contact_body
from services.orders.rules.contact_rules import has_link
from services.orders.rules.draft import Draft
from services.shared.auth.tokens import GUEST_TOKEN_PREFIX, TOKEN_TTL_S, Caller, Role, token_problem
from services.shared.http.client_addresses import address_bucket
from services.shared.problems import Problem
from services.shared.store.ids import first_id, now_ms
from services.shared.store.owners import Service, use_reserve
from services.shared.store.personal_data import PersonalData, personal_data
from services.shared.store.records import encode, record_of
from services.shared.store.sealing import DECODE_ERRORS

GUEST_TOKEN_TTL_MS: Final = 731 * 24 * 3600 * 1000  # two years, the EU's legal guarantee period
_TOKEN: Final = re.compile(rf"{GUEST_TOKEN_PREFIX}([0-9]{{1,16}})-([0-9]{{1,16}})-([0-9]{{1,16}})-[0-9a-f]{{32}}")
_HALF_SIGNATURE: Final = 16  # hex digits; 64 bits suffice because each guess takes a request
# An order that is dated this soon after a new key may have got a link under the old one, so the first rejected
# link replaces it. This allows for clock skew, but is short because an intruder could trigger that too.
_KEY_CHANGE_MS: Final = 300_000


async def read_ship_to(store: kvstore.Client, order_id: int) -> ShipTo | None:
    """Return an order's addresses and contact, or None if they are missing or erased."""
    record = await store.get(address_key(order_id))
    return None if record is None else await personal_data(store, Service.ORDERS).decode(ShipTo, record.value)


async def read_contacts(store: kvstore.Client, order_ids: Sequence[int]) -> dict[int, ContactBody]:
    """Return contacts by order id, in input order, skipping any that are missing or damaged."""
    codec = personal_data(store, Service.ORDERS)
    contacts = {}
    for order_id, record in zip(order_ids, await store.get_many(map(address_key, order_ids)), strict=True):
        try:
            if record is not None:
                contacts[order_id] = contact_body(order_id, await codec.decode(ShipTo, record.value))
        except DECODE_ERRORS:
            await report_damage(store, address_key(order_id))
    return contacts


def uses_verified_email(caller: Caller | None, contact: ShipTo | None) -> bool:
    """Return whether the caller's email address is verified and the contact does not specify a different one."""
    if caller is None or not caller.is_email_verified:
        return False
    return contact is None or not contact.email or caller.has_mailbox(base_address(contact.email))


async def confirmation_code(codec: PersonalData, order: Order, link_key: str) -> str:
    """Return the code that verifies an order's email address. It must only ever be sent by email."""
    suffix = f" {order.email_changed_ms}" if order.email_changed_ms else ""
    return await codec.pseudonym(f"{link_key}order confirmation {order.id}{suffix}")


async def guest_id_for_ip(codec: PersonalData, address: str) -> int:
    """Return the guest id used to rate-limit an IP address, or 0 for a local address.

    About 256 IPv4 addresses map to each id, so even the shop cannot recover the address.
    """
    network = address_bucket(address)
    return 0 if network is None else await guest_id(codec, network)


async def guest_id(codec: PersonalData, name: str) -> int:
    return GUEST_IDS[int(await codec.pseudonym(f"guest {name}"), 16) % len(GUEST_IDS)]


async def signed_token(codec: PersonalData, order_id: int, user_id: int, version: int, link_key: str) -> str:
    """Return a URL-safe access token for an order. It is valid only if the order `has_link`."""
    payload = f"{GUEST_TOKEN_PREFIX}{order_id}-{user_id}-{version}"
    replaceable = await codec.pseudonym(f"{link_key}order link {payload}")
    permanent = await codec.pseudonym(f"order link {payload}")
    return f"{payload}-{replaceable[:_HALF_SIGNATURE]}{permanent[_HALF_SIGNATURE:]}"


def token_version(order: Order, restore: Restore) -> int:
    """Return the version of the order's valid token, which is 0 unless a token has been revoked."""
    all_revoked_ms = max(restore.orders_ms, restore.link_key_ms)
    return max(order.withdrawn_links, all_revoked_ms if order.id < first_id(all_revoked_ms) else 0)


async def replace_link_key(store: kvstore.Client) -> None:
    """Invalidate all guest tokens and confirmation codes. Raises `KvError`."""
    while True:  # repeats only after a concurrent write, and the record rarely changes
        restore, unchanged = await read_stored_restore(store)
        put = kvstore.Put(RESTORE_KEY, encode(restore.with_new_link_key(now_ms())))
        if (await store.txn([unchanged], [put, use_reserve(Service.ORDERS)])).succeeded:
            return


def _next_version(order: Order, restore: Restore) -> int:
    """Return the version for a link that replaces a rejected one. It is `withdrawn_links` if no new link is due."""
    may_have_old_key = order.id < first_id(restore.link_key_ms + _KEY_CHANGE_MS)
    return max(token_version(order, restore), restore.link_key_ms if may_have_old_key else 0)


def _replace_link(restore: Restore, draft: Draft) -> None:
    """Record that a restore or a new key revoked the order's link, which triggers an email with a new one."""
    draft.set(withdrawn_links=_next_version(draft.order, restore))


async def verify_guest(
    store: kvstore.Client, apply: Callable[[int, Callable[[Draft], None]], Awaitable[bool]], token: str
) -> tuple[Caller, int]:
    """Verify a guest token and return the caller and the order id.

    `apply` is `OrderStore.apply`. Raises `Problem`: `invalid_token`, `token_expired`, `not_found`.
    """
    match = _TOKEN.fullmatch(token)
    order_id, user_id, version = map(int, match.groups()) if match else (0, 0, 0)
    codec = personal_data(store, Service.ORDERS)
    sign = partial(signed_token, codec, order_id, user_id, version)
    if not (match and hmac.compare_digest(token[-_HALF_SIGNATURE:], (await sign(link_key=""))[-_HALF_SIGNATURE:])):
        raise token_problem("invalid_token", "Invalid order token: check that the link is complete")
    if order_id < first_id(now_ms() - GUEST_TOKEN_TTL_MS):
        raise token_problem("token_expired", "This order link has expired: contact the shop")
    reads = [kvstore.Range(order_key(order_id)), kvstore.Range(RESTORE_KEY)]
    order_read, restore_read = (await store.txn(success=reads)).ranges
    restore = restore_from_record(record_of(restore_read))
    if restore_read.is_from_backup(record_of(restore_read)):
        restore = await read_restore(store)
    order = decode_order(order_read.records[0].value) if order_read.records else None
    if order is None:
        raise Problem("not_found", "This order was lost when the shop was restored from a backup: contact the shop")
    if not (user_id in GUEST_IDS or has_link(order)):
        raise token_problem("invalid_token", "This order belongs to an account: sign in")
    if not (hmac.compare_digest(token, await sign(restore.link_key)) and version == token_version(order, restore)):
        if order.user_id == user_id and _next_version(order, restore) > order.withdrawn_links:
            with suppress(kvstore.Again):  # on contention, the next use of the link retries
                await apply(order_id, partial(_replace_link, restore))
        raise token_problem(
            "invalid_token", "This link has been revoked: use the one in a newer email, or contact the shop"
        )
    valid_until_s = time.time() + TOKEN_TTL_S  # an open stream does not notice a new key
    return Caller(user_id, Role.CUSTOMER, valid_until_s=valid_until_s, link_number=version), order_id
