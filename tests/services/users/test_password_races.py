from __future__ import annotations

from typing import Any

import msgspec
import pytest

from services.users.authentication.credentials import (
    AuthenticatedUser,
    Credentials,
    decode_stored_user,
    read_user,
    write_user,
)
from services.users.records import email_change_key, user_key
from tests.support.shop.shop import PASSWORD, Shop, problem

ME = "/v1/users/me"
NEW_PASSWORD = "a rather different password"


@pytest.mark.parametrize(
    ("path", "body"),
    [
        (f"{ME}/erasure", {"password": PASSWORD}),
        (f"{ME}/email", {"password": PASSWORD, "email": "thief@example.com"}),
        (f"{ME}/password", {"old_password": PASSWORD, "new_password": NEW_PASSWORD}),
    ],
)
async def test_action_fails_if_password_changes_after_verification(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, path: str, body: dict[str, str]
) -> None:
    ada = await shop.register()
    confirm = Credentials.confirm

    async def confirm_then_change_password(self: Credentials, *arguments: Any) -> AuthenticatedUser:
        authenticated = await confirm(self, *arguments)
        async with shop.store.transaction() as txn:
            stored = await read_user(shop.store, txn, ada.id)
            await write_user(shop.store, txn, msgspec.structs.replace(stored.user, password_hash="of another one"))
        return authenticated

    monkeypatch.setattr(Credentials, "confirm", confirm_then_change_password)
    await problem(await shop.users.post(path, json=body, headers=ada.account_headers), 403, "wrong_password")
    stored = await decode_stored_user(shop.store, await shop.store.get(user_key(ada.id)))
    assert stored is not None
    assert stored.user.password_hash == "of another one"
    assert await shop.store.get(email_change_key(ada.id)) is None
