"""Data migrations for the user service, run by `services/shared/store/migrations.py`."""

from __future__ import annotations

from typing import Final

import kvstore
from services.shared.store.migrations import Conversion, EmptyStep, Migration, Migrations, Release
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.users.public_events import block_event
from services.users.records import EVENTS, USERS, User


def _is_blocked(record: kvstore.Record) -> bool:
    return b'"is_blocked":true' in record.value


async def _publish_block(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Re-emit `account.blocked`, which in 1.0.0 lacked the mailbox that the order service needs."""
    codec = personal_data(store, Service.USERS)
    user = await codec.decode(User, record.value)
    return Conversion([EVENTS.append(block_event(user, await codec.shop_key()))])


RELEASE_4_0: Final = Release(Service.USERS, 7, "4.0.0")

MIGRATIONS: Final = Migrations(
    Service.USERS,
    Migration(1, "publish the mailboxes of blocked accounts", USERS, _is_blocked, _publish_block),
    EmptyStep(2),
    EmptyStep(3),
    EmptyStep(4),
    EmptyStep(5),
    EmptyStep(6),
    RELEASE_4_0,
)
