"""Account takeover: attackers must not gain access to an account, or keep it once the account is secured."""

from __future__ import annotations

from typing import Any

import pytest

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.shared.auth.tokens import Role
from services.users.email_jobs import split_token
from services.users.records import emailed_token_key
from tests.services.users.accounts import (
    NEW_PASSWORD,
    block,
    change_password,
    complete_reset,
    confirm_email,
    get_reset_token,
    is_signed_in,
    request_email_change,
    request_reset,
    set_role,
    sign_in_status,
    wait_for_empty_queue,
)
from tests.support.shop.shop import PASSWORD, Person, Shop, problem

pytestmark = pytest.mark.integration


async def test_securing_an_account_invalidates_queued_emails(shop: Shop) -> None:
    """An attacker who knows the password requests an email change and a password reset.

    Both emails are delayed, and the owner or an admin secures the account before they are sent.
    """
    admin = await shop.register(Role.ADMIN)

    async def owner_resets_password(ada: Person) -> Any:
        return await complete_reset(shop, await get_reset_token(shop, ada.email))

    async def owner_changes_password(ada: Person) -> Any:
        return await change_password(shop, ada, PASSWORD, NEW_PASSWORD)

    async def owner_ends_sessions(ada: Person) -> Any:
        return await shop.users.delete("/v1/sessions", headers=ada.account_headers)

    async def admin_ends_sessions(ada: Person) -> Any:
        return await shop.users.delete(f"/v1/users/{ada.id}/sessions", headers=admin.account_headers)

    async def admin_changes_role(ada: Person) -> Any:
        return await set_role(shop, admin, ada.id, "staff")

    async def admin_blocks_account(ada: Person) -> Any:
        return await block(shop, admin, ada.id)

    async def emails_have_failed() -> bool:
        return shop.outbox.failures == 0

    for secure in (
        owner_resets_password,
        owner_changes_password,
        owner_ends_sessions,
        admin_ends_sessions,
        admin_changes_role,
        admin_blocks_account,
    ):
        ada = await shop.register()
        await shop.confirm_account(ada.id)
        shop.outbox.failures = 2
        assert (await request_email_change(shop, ada, f"thief-{ada.id}@example.com")).status == 202
        assert (await request_reset(shop, ada.email)).status == 202
        await until(emails_have_failed, PATIENCE_S, "two failed deliveries", poll_s=0.005)
        response = await secure(ada)
        assert response.status in (200, 204), (secure, await response.text())
    assert await wait_for_empty_queue(shop.store)
    # On a slow machine an email may be retried before the account is secured, in which case its token must be deleted.
    tokens = [split_token(message.token) for message in shop.outbox.mails if message.token]
    assert [await shop.store.get(emailed_token_key(int(user_id), secret)) for user_id, secret in tokens] == [
        None
    ] * len(tokens)


async def test_token_issued_before_account_was_secured_is_rejected(shop: Shop) -> None:
    """The token is rejected even if its record still exists."""
    ada = await shop.register()
    token = await get_reset_token(shop, ada.email)
    key = emailed_token_key(ada.id, split_token(token)[1])
    record = await shop.store.get(key)
    assert record is not None
    assert (await change_password(shop, ada, PASSWORD, NEW_PASSWORD)).status == 200
    await shop.store.put(key, record.value)
    await problem(await complete_reset(shop, token), 422, "invalid_mail_token")


async def test_promotion_requires_proof_of_mailbox_ownership(shop: Shop) -> None:
    """Mallory registers with Ada's email. Later, an admin wants to give Ada a role."""
    admin = await shop.register(Role.ADMIN)
    mallory = await shop.register()
    email = mallory.email
    assert (await request_email_change(shop, mallory, "mallory@example.com")).status == 202
    stale_email = await shop.outbox.next("email-change")
    await problem(await set_role(shop, admin, mallory.id, "staff"), 409, "email_not_confirmed")
    assert await is_signed_in(shop, mallory)  # nothing has changed

    assert (await complete_reset(shop, await get_reset_token(shop, email))).status == 204
    assert (await set_role(shop, admin, mallory.id, "staff")).status == 200
    assert not await is_signed_in(shop, mallory)
    assert await sign_in_status(shop, email, PASSWORD) == 401
    ada = await shop.sign_in(email, NEW_PASSWORD)
    await problem(await confirm_email(shop, ada, stale_email.token), 422, "invalid_mail_token")

    # After an email change, ownership must be proved again before any promotion.
    assert (await request_email_change(shop, ada, "ada@example.org", NEW_PASSWORD)).status == 202
    assert (await confirm_email(shop, ada, (await shop.outbox.next("email-change")).token)).status == 204
    await problem(await set_role(shop, admin, ada.id, "admin"), 409, "email_not_confirmed")
    assert (await set_role(shop, admin, ada.id, "customer")).status == 200


async def test_recipient_of_mistyped_email_change_cannot_confirm_it(shop: Shop) -> None:
    ada = await shop.register()
    recipient = await shop.register()
    other_session = await shop.sign_in(ada.email)
    assert (await request_email_change(shop, ada, "strange@example.com")).status == 202
    token = (await shop.outbox.next("email-change")).token
    anonymous = await shop.users.post("/v1/email-confirmations", json={"token": token})
    await problem(anonymous, 401, "authentication_required")
    await problem(await confirm_email(shop, recipient, token), 422, "invalid_mail_token")
    assert (await confirm_email(shop, ada, token)).status == 204
    assert await is_signed_in(shop, ada)
    assert not await is_signed_in(shop, other_session)
