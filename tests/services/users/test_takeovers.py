"""Account takeover: attackers must not gain access to an account, or keep it once the account is secured."""

from __future__ import annotations

from typing import Any

from services.shared.auth.tokens import Role
from services.users.email_jobs import split_token
from services.users.records import emailed_token_key
from tests.services.users.test_administration import block, give, is_signed_in
from tests.services.users.test_recovery import (
    NEW,
    ask_email,
    ask_reset,
    change,
    complete,
    confirm,
    emailed_token,
    no_jobs,
    sign_in_status,
)
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import until
from tests.support.shop.shop import PASSWORD, Person, Shop, problem


async def test_emails_from_before_an_account_was_secured_give_nothing(shop: Shop) -> None:
    """An attacker who knows the password requests an email change and a password reset.

    Both emails are delayed, and the owner or an admin secures the account before they are sent.
    """
    admin = await shop.register(Role.ADMIN)

    async def reset(ada: Person) -> Any:
        return await complete(shop, await emailed_token(shop, ada.email))

    async def change_password(ada: Person) -> Any:
        return await change(shop, ada, PASSWORD, NEW)

    async def end_sessions(ada: Person) -> Any:
        return await shop.users.delete("/v1/sessions", headers=ada.at_users)

    async def be_signed_out(ada: Person) -> Any:
        return await shop.users.delete(f"/v1/users/{ada.id}/sessions", headers=admin.at_users)

    async def get_a_role(ada: Person) -> Any:
        return await give(shop, admin, ada.id, "staff")

    async def be_blocked(ada: Person) -> Any:
        return await block(shop, admin, ada.id)

    async def emails_have_failed() -> bool:
        return shop.outbox.failures == 0

    for secure in (reset, change_password, end_sessions, be_signed_out, get_a_role, be_blocked):
        ada = await shop.register()
        await shop.trust(ada.id)
        shop.outbox.failures = 2
        assert (await ask_email(shop, ada, f"thief-{ada.id}@example.com")).status == 202
        assert (await ask_reset(shop, ada.email)).status == 202
        await until(emails_have_failed, PATIENCE_S, "two failed deliveries", poll_s=0.005)
        response = await secure(ada)
        assert response.status in (200, 204), (secure, await response.text())
    assert await no_jobs(shop.store)
    # On a slow machine an email may be retried before the account is secured, in which case its token must be deleted.
    tokens = [split_token(message.token) for message in shop.outbox.mails if message.token]
    assert [await shop.store.get(emailed_token_key(int(user_id), secret)) for user_id, secret in tokens] == [
        None
    ] * len(tokens)


async def test_a_token_from_before_the_account_was_secured_is_refused(shop: Shop) -> None:
    """The token is rejected even if its record still exists."""
    ada = await shop.register()
    token = await emailed_token(shop, ada.email)
    key = emailed_token_key(ada.id, split_token(token)[1])
    mailed = await shop.store.get(key)
    assert mailed is not None
    assert (await change(shop, ada, PASSWORD, NEW)).status == 200
    await shop.store.put(key, mailed.value)
    await problem(await complete(shop, token), 422, "invalid_mail_token")


async def test_only_the_owner_of_a_mailbox_gets_rights(shop: Shop) -> None:
    """Mallory registers with Ada's email. Later, an admin wants to give Ada a role."""
    admin, mallory = await shop.register(Role.ADMIN), await shop.register()
    email = mallory.email
    assert (await ask_email(shop, mallory, "mallory@example.com")).status == 202
    late = await shop.outbox.next("email-change")
    await problem(await give(shop, admin, mallory.id, "staff"), 409, "email_not_confirmed")
    assert await is_signed_in(shop, mallory)  # nothing has changed

    assert (await complete(shop, await emailed_token(shop, email))).status == 204
    assert (await give(shop, admin, mallory.id, "staff")).status == 200
    assert not await is_signed_in(shop, mallory)
    assert await sign_in_status(shop, email, PASSWORD) == 401
    ada = await shop.sign_in(email, NEW)
    await problem(await confirm(shop, ada, late.token), 422, "invalid_mail_token")

    # After an email change, ownership must be proved again before any promotion.
    assert (await ask_email(shop, ada, "ada@example.org", NEW)).status == 202
    assert (await confirm(shop, ada, (await shop.outbox.next("email-change")).token)).status == 204
    await problem(await give(shop, admin, ada.id, "admin"), 409, "email_not_confirmed")
    assert (await give(shop, admin, ada.id, "customer")).status == 200


async def test_a_mistyped_email_does_not_give_the_account_to_a_stranger(shop: Shop) -> None:
    ada, stranger = await shop.register(), await shop.register()
    other = await shop.sign_in(ada.email)
    assert (await ask_email(shop, ada, "strange@example.com")).status == 202
    token = (await shop.outbox.next("email-change")).token
    nobody = await shop.users.post("/v1/email-confirmations", json={"token": token})
    await problem(nobody, 401, "authentication_required")
    await problem(await confirm(shop, stranger, token), 422, "invalid_mail_token")
    assert (await confirm(shop, ada, token)).status == 204
    assert await is_signed_in(shop, ada)
    assert not await is_signed_in(shop, other)
