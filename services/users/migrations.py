"""Data migrations for the user service, run by `services/shared/store/migrations.py`."""

from __future__ import annotations

from typing import Final

import kvstore
from services.shared.store.migrations import Conversion, Migration, Migrations, Release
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


RELEASE_3_2: Final = Release(Service.USERS, 2, "3.2.0")
RELEASE_3_3: Final = Release(Service.USERS, 3, "3.3.0")
RELEASE_3_4: Final = Release(Service.USERS, 4, "3.4.0")
RELEASE_3_5: Final = Release(Service.USERS, 5, "3.5.0")
RELEASE_3_6: Final = Release(Service.USERS, 6, "3.6.0")
RELEASE_4_0: Final = Release(Service.USERS, 7, "4.0.0")

MIGRATIONS: Final = Migrations(
    Service.USERS,
    Migration(1, "publish the mailboxes of blocked accounts", USERS, _is_blocked, _publish_block),
    RELEASE_3_2,
    RELEASE_3_3,
    RELEASE_3_4,
    RELEASE_3_5,
    RELEASE_3_6,
    RELEASE_4_0,
)
