"""The user service's data migrations. Start with `MIGRATIONS`, which `services/shared/store/migrations.py` runs."""

from __future__ import annotations

from typing import Final

from services.shared.store.migrations import EmptyStep, Migration, Migrations, Release
from services.shared.store.owners import Service
from services.users.migrations.blocked_accounts import is_blocked, publish_block
from services.users.records import USERS

RELEASE_5_0: Final = Release(Service.USERS, 8, "5.0.0")

MIGRATIONS: Final = Migrations(
    Service.USERS,
    Migration(1, "publish the mailboxes of blocked accounts", USERS, is_blocked, publish_block),
    EmptyStep(2),  # 3.2.0
    EmptyStep(3),  # 3.3.0
    EmptyStep(4),  # 3.4.0
    EmptyStep(5),  # 3.5.0
    EmptyStep(6),  # 3.6.0
    EmptyStep(7),  # 4.0.0
    RELEASE_5_0,
)
