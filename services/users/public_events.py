"""The events of accounts for other services (`services/shared/events/log.py`). They have no personal data,
except that a block names the mailbox by a hash."""

from __future__ import annotations

from typing import Final

from services.contracts import events
from services.contracts.emails import inbox_of
from services.shared.events.log import Happened
from services.shared.web.tokens import mailbox_hash
from services.users.records import User

# The names that `account.updated` has for fields, if they are not those of the record. None: it does not tell of them.
_TOLD_AS: Final = {"password_hash": "password", "password_changed_ms": None, "role": None, "is_blocked": None}


def account_created(user: User) -> Happened:
    return events.ACCOUNT_CREATED, events.account(user.id), {"user_id": user.id, "role": user.role}


def account_changes(before: User, after: User) -> list[Happened]:
    """Return the events of a change of an account. All fields are compared, so a new one cannot be forgotten."""
    subject, data = events.account(after.id), {"user_id": after.id}
    happened: list[Happened] = []
    if before.role is not after.role:
        happened.append((events.ROLE_CHANGED, subject, {**data, "role": after.role}))
    changed = [name for name in User.__struct_fields__ if getattr(before, name) != getattr(after, name)]
    if before.is_blocked is not after.is_blocked:
        type_ = events.ACCOUNT_BLOCKED if after.is_blocked else events.ACCOUNT_UNBLOCKED
        happened.append((type_, subject, {**data, "mailbox": mailbox_hash(inbox_of(after.email))}))
        changed = [name for name in changed if name != "blocked_reason"]
    if fields := [told for name in changed if (told := _TOLD_AS.get(name, name))]:
        happened.append((events.ACCOUNT_UPDATED, subject, {**data, "fields": fields}))
    return happened


def of_address(type_: str, user_id: int, address_id: int) -> Happened:
    return type_, events.account(user_id), {"user_id": user_id, "address_id": address_id}
