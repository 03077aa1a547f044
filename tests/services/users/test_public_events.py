"""Tests that events keep their published field names when a record's attributes are renamed."""

from __future__ import annotations

from unittest.mock import sentinel

from msgspec.structs import replace

from services.shared.auth.tokens import Role
from services.users.public_events import account_changes
from services.users.records import User


def test_account_updated_reports_published_field_names() -> None:
    before = User(1, "ada@example.com", "Ada", 36, Role.CUSTOMER, "old", 0)
    after = replace(before, password_hash="new", is_password_from_email_owner=True, is_email_verified=True)
    [(_, _, data)] = account_changes(before, after, sentinel.shop_key)
    assert data["fields"] == ["password", "is_email_confirmed", "is_email_verified"]
    [(_, _, data)] = account_changes(before, replace(before, chosen_language="de"), sentinel.shop_key)
    assert data["fields"] == ["language"]
