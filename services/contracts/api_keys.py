"""Response bodies for API keys."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from msgspec import Struct

from services.contracts.orders import GUEST_IDS
from services.shared.auth.tokens import Scope
from services.shared.store.ids import Timestamp

# API keys share the user id space, so that either can be recorded as an actor. User ids reach this range in 2094.
API_KEY_IDS: Final = range(GUEST_IDS.start - 2**32, GUEST_IDS.start)


class ApiKeyState(StrEnum):
    """Whether a key is active, or why it was disabled. Disabling is permanent."""

    ACTIVE = "active"
    RESTORED = "restored"
    ADMIN_LEFT = "admin_left"


class ApiKeyBody(Struct, frozen=True):
    """An API key. `secret` is its bearer token, which is returned only on creation, and not in idempotent replays."""

    id: int
    name: str
    scopes: tuple[Scope, ...]
    state: ApiKeyState
    created_by: int
    created_at: Timestamp
    secret: str | None
