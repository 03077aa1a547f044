"""A mailbox that does not exist flags its order once. Other rejected recipients leave discardable dead letters."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from kvstore import unstable
from services.shared.emails.mailers import EmailMessage
from services.shared.emails.smtp import SmtpMailer
from services.shared.store.records import encode
from tests.services.orders.emails.mailing import QUEUE, drain_emails, place_guest_order
from tests.services.orders.ordering import CARD
from tests.support.fakes.mail_server import SMTP_OK, EmailServer
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import problem

pytestmark = pytest.mark.integration


@pytest.fixture
async def server() -> AsyncIterator[EmailServer]:
    async with EmailServer.open() as server:
        server.rcpt_reply = lambda: "550 5.1.1 <ada@example.com>: no such user"
        yield server


@pytest.fixture
async def paid_shop(store: kvstore.Client, tmp_path: Path, server: EmailServer) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path, mailer=SmtpMailer(server.url)) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        yield paid_shop


async def wait_for_emails(paid_shop: PaidShop, order: dict[str, Any], state: str) -> None:
    async def has_state() -> bool:
        return bool((await paid_shop.get(f"/v1/orders/{order['id']}", paid_shop.staff))["state"] == state)

    await until(has_state, PATIENCE_S, f"an order that is {state}", poll_s=0.02)
    await drain_emails(paid_shop.shop.store)


async def buy(paid_shop: PaidShop) -> Any:
    order = (await place_guest_order(paid_shop, payment=CARD))["order"]
    await wait_for_emails(paid_shop, order, "confirmed")
    return order


async def correct_address(paid_shop: PaidShop, order_id: object, email: str) -> None:
    path = f"/v1/orders/{order_id}"
    order = await paid_shop.shop.orders.get(path, headers=paid_shop.staff.headers)
    headers = {**paid_shop.staff.command_headers(), "If-Match": order.headers["ETag"]}
    response = await paid_shop.shop.orders.post(f"{path}/email", json={"email": email}, headers=headers)
    assert response.ok, await response.text()


async def dead_letters(paid_shop: PaidShop) -> Any:
    return (await paid_shop.get("/v1/parked-jobs", paid_shop.staff))["data"]


async def test_order_is_flagged_once_per_address(
    store: kvstore.Client, paid_shop: PaidShop, server: EmailServer
) -> None:
    order = await buy(paid_shop)
    assert await paid_shop.attention_codes(order) == ["email_rejected"]
    await paid_shop.assert_audit_clean()
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/attended")
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/shipments", {})
    await drain_emails(store)
    assert await paid_shop.attention_codes(order) == []

    await correct_address(paid_shop, order["id"], "another-typo@example.com")
    await drain_emails(store)
    assert await paid_shop.attention_codes(order) == ["email_rejected"]

    server.rcpt_reply = lambda: SMTP_OK
    await correct_address(paid_shop, order["id"], "right@example.com")
    await drain_emails(store)
    assert server.mails
    assert await paid_shop.attention_codes(order) == []
    assert await dead_letters(paid_shop) == []


async def test_late_rejection_does_not_flag_a_corrected_address(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = SmtpMailer.send

    async def correct_while_sending(mailer: SmtpMailer, message: EmailMessage) -> None:
        if message.to == "ada@example.com":
            await correct_address(paid_shop, message.id.partition("-")[0], "right@example.com")
            await send(mailer, message)

    monkeypatch.setattr(SmtpMailer, "send", correct_while_sending)
    assert await paid_shop.attention_codes(await buy(paid_shop)) == []
    assert await dead_letters(paid_shop) == []


async def test_flag_is_cleared_when_the_order_ends_unpaid(paid_shop: PaidShop) -> None:
    order = (await place_guest_order(paid_shop))["order"]
    await wait_for_emails(paid_shop, order, "pending_payment")
    assert await paid_shop.attention_codes(order) == ["email_rejected"]
    await paid_shop.expire_payment_deadline(order)
    await wait_for_emails(paid_shop, order, "expired")
    assert await paid_shop.attention_codes(order) == []
    await paid_shop.assert_audit_clean()


async def test_retried_dead_letter_becomes_a_flag_if_the_mailbox_does_not_exist(
    store: kvstore.Client, paid_shop: PaidShop, server: EmailServer
) -> None:
    no_such_user = server.rcpt_reply
    server.rcpt_reply = lambda: "550 address rejected"
    order = await buy(paid_shop)
    (job,) = await dead_letters(paid_shop)
    assert (job["code"], await paid_shop.attention_codes(order)) == ("mail_refused", [])
    server.rcpt_reply = no_such_user
    await paid_shop.post_ok(paid_shop.staff, f"/v1/parked-jobs/{job['kind']}/{job['subject']}/retry")
    await drain_emails(store)
    assert await paid_shop.attention_codes(order) == ["email_rejected"]
    assert await dead_letters(paid_shop) == []


@pytest.mark.parametrize("reply", ["550 address rejected", "556 5.1.10 the domain accepts no email"])
async def test_other_rejections_can_be_discarded(paid_shop: PaidShop, server: EmailServer, reply: str) -> None:
    server.rcpt_reply = lambda: reply
    order = await buy(paid_shop)
    (job,) = await dead_letters(paid_shop)
    assert job["arguments"]["order"] == order["id"]
    path = f"/v1/parked-jobs/{job['kind']}/{job['subject']}/discard"
    await problem(await paid_shop.post(paid_shop.buyer, path), 403, "forbidden")
    await paid_shop.post_ok(paid_shop.staff, path)
    await problem(await paid_shop.post(paid_shop.staff, path), 404, "not_found")
    assert await dead_letters(paid_shop) == []
    assert await paid_shop.attention_codes(order) == []
    await paid_shop.assert_audit_clean()


async def test_only_emails_can_be_discarded(store: kvstore.Client, paid_shop: PaidShop) -> None:
    kinds = ("payment", "refund", "expire", "forget-guest")
    for kind in kinds:
        dead_letter = unstable.ParkedJob(unstable.Job(kind, "1-1", 1, 1), "mail_refused", "", 1)
        await store.put(QUEUE.parked_key(kind, "1-1"), encode(dead_letter))
        response = await paid_shop.post(paid_shop.staff, f"/v1/parked-jobs/{kind}/1-1/discard")
        await problem(response, 409, "job_not_discardable")
    assert len(await dead_letters(paid_shop)) == len(kinds)
