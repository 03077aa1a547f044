"""Audit log actions for accounts, and the activity feed shown to an account's owner.

The log itself is in `services/shared/store/audit_log.py`. Staff actions that are not listed in `Action` are named after
their OpenAPI operation, such as `list_users`.

Throttled attempts are not logged, because an attacker could otherwise cause unlimited writes.
"""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

from services.shared.api.audit_api import AuditEntryBody, AuditQuery, AuditReader
from services.shared.api.paging import Page, PageQuery
from services.shared.store.ids import Timestamp


class Action(StrEnum):
    REGISTERED = "registered"
    SIGNED_IN = "signed_in"
    SIGN_IN_FAILED = "sign_in_failed"
    SIGN_IN_BLOCKED = "sign_in_blocked"
    SESSION_ENDED = "session_ended"
    SESSIONS_ENDED = "sessions_ended"
    REFRESH_REUSED = "refresh_token_reused"
    PASSWORD_WRONG = "password_wrong"  # noqa: S105  # an action, not a secret
    PASSWORD_CHANGED = "password_changed"  # noqa: S105
    RESET_REQUESTED = "password_reset_requested"
    PASSWORD_RESET = "password_reset"  # noqa: S105
    PROFILE_CHANGED = "profile_changed"
    ADDRESS_ADDED = "address_added"
    ADDRESS_CHANGED = "address_changed"
    ADDRESS_DELETED = "address_deleted"
    EMAIL_CHANGE_REQUESTED = "email_change_requested"
    EMAIL_CHANGED = "email_changed"
    ROLE_CHANGED = "role_changed"
    BLOCKED = "blocked"
    UNBLOCKED = "unblocked"
    FACTOR_ENROLLED = "second_factor_enrolled"
    FACTOR_RESET = "second_factor_reset"
    CODE_WRONG = "code_wrong"
    RECOVERY_CODE_USED = "recovery_code_used"
    KEYS_ROTATED = "signing_keys_rotated"
    EXPORTED = "exported"
    ERASED = "erased"


class ActivityBody(Struct, frozen=True):
    """An event on your account. The IP address and user agent are omitted for staff actions."""

    at: Timestamp
    action: str
    by_me: bool
    address: str
    user_agent: str
    details: dict[str, str]


async def read_activity(log: AuditReader, query: PageQuery, user_id: int) -> Page[ActivityBody]:
    """Return a page of an account's activity, as shown to its owner. Raises `Problem` `invalid_parameter`."""
    page = await log.page(AuditQuery(limit=query.limit, starting_after=query.starting_after, user=user_id))
    return page.with_items(_activity_body(entry, user_id) for entry in page.data)


def _activity_body(entry: AuditEntryBody, user_id: int) -> ActivityBody:
    address, user_agent = (entry.address, entry.user_agent) if entry.actor in (None, user_id) else ("", "")
    return ActivityBody(entry.at, entry.action, entry.actor == user_id, address, user_agent, entry.details)
