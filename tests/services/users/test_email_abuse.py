"""Protection against attackers who use the shop to send email to other people."""

from __future__ import annotations

import pytest

from services.admin.audit.run import audit
from services.contracts.email_addresses import email_or_none
from services.orders.records.alerts import AlertKind, recent_alerts
from services.users import email_jobs
from services.users.email_jobs import NOTICE_PASSWORD, email_job
from services.users.throttle import EMAILS_PER_ACCOUNT, NOTICES_PER_MAILBOX
from tests.services.users.accounts import complete_reset, get_reset_token, request_reset, wait_for_empty_queue
from tests.support.shop.shop import PASSWORD, Person, Shop


async def test_emails_contain_no_user_supplied_text(shop: Shop) -> None:
    """An attacker registers with the victim's address and puts spam in the account name."""
    name = "Jackpot! evil.example 0900-123456"
    body = {"email": "victim@example.com", "password": PASSWORD, "name": name, "age": 36}
    assert (await shop.users.post("/v1/users", json=body)).status == 201
    attacker = await shop.sign_in("victim@example.com")
    change = {"password": PASSWORD, "email": "another.victim@example.com"}
    assert (await shop.users.post("/v1/users/me/email", json=change, headers=attacker.account_headers)).status == 202
    assert (await shop.users.post("/v1/password-resets", json={"email": attacker.email})).status == 202
    await shop.store.txn(success=[email_job(NOTICE_PASSWORD, attacker.id)])
    for kind in ("email-change", "password-reset", "password-changed"):
        message = await shop.outbox.next(kind)
        content = " ".join([message.id, message.subject, message.text])
        assert [word for word in name.split() if word in content] == []
        assert message.subject.isprintable()


async def test_security_notices_are_rate_limited_per_mailbox(shop: Shop, ada: Person) -> None:
    """Password changes are unlimited, so the notices about them need their own limit."""
    for _ in range(NOTICES_PER_MAILBOX.free + 3):
        await shop.store.txn(success=[email_job(NOTICE_PASSWORD, ada.id)])

    assert await wait_for_empty_queue(shop.store)
    assert len(shop.outbox.mails) == NOTICES_PER_MAILBOX.free + 1


async def test_attacker_cannot_exhaust_an_accounts_email_quota(shop: Shop, ada: Person) -> None:
    """Requests for an unregistered `ada+1@` send nothing, and must not stop Ada from resetting her password."""
    unregistered = ada.email.replace("@", "+1@")
    assert [(await request_reset(shop, unregistered)).status for _ in range(EMAILS_PER_ACCOUNT.free + 2)][-1] == 429
    assert (await request_reset(shop, ada.email)).status == 202
    assert (await shop.outbox.next("password-reset")).to == ada.email


async def test_plus_addresses_share_a_quota_that_exempts_verified_accounts(shop: Shop) -> None:
    verified, *others = [f"ada+{number}@example.com" for number in range(EMAILS_PER_ACCOUNT.free + 4)]
    for email in (verified, *others):
        body = {"email": email, "password": PASSWORD, "name": "Ada", "age": 36}
        assert (await shop.users.post("/v1/users", json=body)).status == 201
    assert (await complete_reset(shop, await get_reset_token(shop, verified))).ok  # this verifies the address
    for email in others:
        assert (await request_reset(shop, email)).status == 202
        assert await wait_for_empty_queue(shop.store)
    assert sum(message.kind == "password-reset" for message in shop.outbox.mails) == EMAILS_PER_ACCOUNT.free

    shop.outbox.mails.clear()
    assert await get_reset_token(shop, verified)


async def test_dotted_gmail_variants_share_one_quota(shop: Shop) -> None:
    shop.clock.stop()
    statuses = []
    for email in (
        "adalove@gmail.com",
        *(f"{'adalove'[:index]}.{'adalove'[index:]}@googlemail.com" for index in range(1, 6)),
    ):
        body = {"email": email, "password": PASSWORD, "name": "Ada", "age": 36}
        assert (await shop.users.post("/v1/users", json=body)).status == 201
        headers = (await shop.sign_in(email)).account_headers
        statuses.append((await shop.users.post("/v1/email-verifications", headers=headers)).status)
        assert (await request_reset(shop, email)).status == 202
        assert await wait_for_empty_queue(shop.store)
    assert statuses == [202] * (EMAILS_PER_ACCOUNT.free + 1) + [429] * 2
    assert sum(message.kind == "password-reset" for message in shop.outbox.mails) == 1 + EMAILS_PER_ACCOUNT.free + 1


async def test_many_emails_to_different_mailboxes_raise_an_alert(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(email_jobs, "SURGE_THRESHOLD", 3)
    shop.clock.stop()
    for number in range(3):
        assert await recent_alerts(shop.store) == {}
        headers = (await shop.register()).account_headers | {"X-Forwarded-For": f"203.0.113.{number}"}
        assert (await shop.users.post("/v1/email-verifications", headers=headers)).status == 202
        await shop.outbox.next("email-verification")
        await shop.wait_for_user_events()
    assert list(await recent_alerts(shop.store)) == [AlertKind.ACCOUNT_EMAILS]
    assert (await audit(shop.store)).violations == []


@pytest.mark.parametrize(
    "email",
    ["a@example.com\r\nBcc: b@example.com", "a@example.com, b@example.com", "A <a@example.com>", '"a\\nb"@example.com'],
)
def test_address_cannot_inject_headers_or_recipients(email: str) -> None:
    assert email_or_none(email) is None
