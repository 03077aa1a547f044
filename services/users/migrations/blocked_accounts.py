"""Migrates the accounts that 1.0.0 blocked."""

from __future__ import annotations

import kvstore
from services.shared.store.migrations import Conversion
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.users.public_events import block_event
from services.users.records import EVENTS, User


def is_blocked(record: kvstore.Record) -> bool:
    return b'"is_blocked":true' in record.value


async def publish_block(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Re-emit `account.blocked`, which in 1.0.0 lacked the mailbox that the order service needs."""
    codec = personal_data(store, Service.USERS)
    user = await codec.decode(User, record.value)
    return Conversion([EVENTS.append(block_event(user, await codec.shop_key()))])
