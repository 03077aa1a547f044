"""Account events published to other services (see `services/shared/events/log.py`). They contain no personal data.

The order service needs a blocked account's mailbox hash. Since an email's hash can be brute-forced, the log stores it
encrypted, and `unsealed` decrypts it for that subscriber only. The same goes for the addresses in an email change,
which are encrypted with the customer's key, so that an erasure makes them unreadable.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import msgspec
import structlog

import kvstore
from services.contracts import events
from services.contracts.email_addresses import base_address
from services.shared.auth.tokens import mailbox_hash
from services.shared.events.envelope import Event
from services.shared.events.log import RawEvent
from services.shared.problems import Problem
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.sealing import DECODE_ERRORS, DataKey, DecryptionError, Personal
from services.users.records import User

# `account.updated` reports fields by their stored names, apart from these, which it renames or omits (None).
_EVENT_FIELD_NAMES: Final = {
    "password_hash": "password",
    "password_changed_ms": None,
    "role": None,
    "is_blocked": None,
}


log = structlog.get_logger("services.users")


class _ChangedAddresses(msgspec.Struct, frozen=True):
    former_email: Personal[str]
    email: Personal[str]


def account_created(user: User) -> RawEvent:
    return events.ACCOUNT_CREATED, events.account(user.id), {"user_id": user.id, "role": user.role}


def account_changes(before: User, after: User, shop_key: DataKey) -> list[RawEvent]:
    """Return the events for an account update. All fields are compared, so new ones are covered automatically."""
    subject = events.account(after.id)
    data = {"user_id": after.id}
    raw_events: list[RawEvent] = []
    if before.role is not after.role:
        raw_events.append((events.ROLE_CHANGED, subject, {**data, "role": after.role, "previous_role": before.role}))
    names = zip(User.__struct_fields__, User.__struct_encode_fields__, strict=True)
    changed = [stored_name for name, stored_name in names if getattr(before, name) != getattr(after, name)]
    if before.is_blocked is not after.is_blocked:
        raw_events.append(block_event(after, shop_key))
        changed = [name for name in changed if name != "blocked_reason"]
    if fields := [public_name for name in changed if (public_name := _EVENT_FIELD_NAMES.get(name, name))]:
        raw_events.append((events.ACCOUNT_UPDATED, subject, {**data, "fields": fields}))
    return raw_events


def block_event(user: User, shop_key: DataKey) -> RawEvent:
    type_ = events.ACCOUNT_BLOCKED if user.is_blocked else events.ACCOUNT_UNBLOCKED
    sealed = shop_key.encrypt(mailbox_hash(base_address(user.email)).encode()).hex()
    return type_, events.account(user.id), {"user_id": user.id, "sealed": sealed}


async def email_changed(store: kvstore.Client, before: User, email: str) -> RawEvent:
    sealed = await personal_data(store, Service.USERS).encode(_ChangedAddresses(before.email, email), before.id)
    return events.EMAIL_CHANGED, events.account(before.id), {"user_id": before.id, "sealed": sealed.hex()}


async def unsealed(store: kvstore.Client, event: Event) -> Event:
    """Add an event's decrypted fields for the order service. Other or damaged events are returned unchanged."""
    codec = personal_data(store, Service.USERS)
    if event.type == events.EMAIL_CHANGED:
        try:
            addresses = await codec.decode(_ChangedAddresses, bytes.fromhex(event.data["sealed"]))
            return msgspec.structs.replace(event, data=event.data | msgspec.structs.asdict(addresses))
        except (*DECODE_ERRORS, ValueError, Problem) as error:  # locked keys must not delay later revocations
            log.error("cannot pass an email change on to the order service", event_id=event.id, why=repr(error))
    elif "sealed" in event.data:
        shop_key = await codec.shop_key()
        with suppress(DecryptionError, ValueError, TypeError):
            mailbox = shop_key.decrypt(bytes.fromhex(event.data["sealed"])).decode()
            return msgspec.structs.replace(event, data=event.data | {"mailbox": mailbox})
    return event


def address_event(type_: str, user_id: int, address_id: int) -> RawEvent:
    return type_, events.account(user_id), {"user_id": user_id, "address_id": address_id}
