"""Emails outlast the mail provider's sending limit, and the owner learns of it without an email."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.shared.emails.smtp import SmtpMailer
from services.shared.incidents import tracker
from services.shared.store.owners import Service
from services.shared.work import jobs
from services.users.email_jobs import NOTICE_PASSWORD, email_job
from tests.services.orders.emails.mailing import QUEUE, place_guest_order
from tests.services.orders.ordering import CARD
from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages
from tests.support.fakes.mail_server import SMTP_OK, EmailServer
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.programs import client_for

pytestmark = pytest.mark.integration


@dataclass
class MailingShop:
    paid_shop: PaidShop
    server: EmailServer
    overview: Visitor

    async def sell_to(self, *names: str) -> None:
        for name in names:
            await place_guest_order(self.paid_shop, f"{name}@example.com", payment=CARD)

    async def expect_uptime(self, status: int) -> None:
        async def has_status() -> bool:
            async with self.paid_shop.session.get(self.overview.url.with_path("/uptime")) as response:
                return response.status == status

        await until(has_status, PATIENCE_S, f"{status} from /uptime")

    async def expect_delivery(self, count: int) -> None:
        async def is_delivered() -> bool:
            return len(self.server.mails) == count

        await until(is_delivered, PATIENCE_S, f"{count} delivered emails")


@pytest.fixture
async def shop(store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[MailingShop]:
    monkeypatch.setattr(tracker, "CHECK_INTERVAL_S", 0.1)
    monkeypatch.setattr(tracker, "TRANSIENT_GRACE_S", 0)
    monkeypatch.setattr("services.shared.serving.monitor.CHECK_EVERY_S", 0.1)
    monkeypatch.setattr("services.shared.serving.uptime.OUTAGE_GRACE_S", 0)
    monkeypatch.setattr("services.pages.visitor.visit.OPTIONAL_TIMEOUT_S", PATIENCE_S)
    for queue in (QUEUE, jobs.queue_of(Service.USERS)):
        monkeypatch.setattr(queue, "pause_max_s", 0.3)
    async with (
        EmailServer.open() as server,
        PaidShop(store, tmp_path, with_users=True, mailer=SmtpMailer(server.url)) as paid_shop,
        AsyncExitStack() as stack,
    ):
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        pages = Pages(store, paid_shop, stack)
        await pages.serve()
        yield MailingShop(paid_shop, server, await pages.staff())


@pytest.mark.parametrize(
    "reply",
    [
        "554 5.2.0 STOREDRV.Submission.Exception:SubmissionQuotaExceededException",
        "554 5.2.2 mailbox full",
        "550 5.2.251 Sender throttled",
        "550 Rejected",
    ],
)
async def test_confirmations_wait_for_the_limit_to_end(shop: MailingShop, reply: str) -> None:
    shop.server.data_reply = lambda recipient: f"{reply} <{recipient}>"
    await shop.sell_to("ada", "bob")
    await shop.overview.wait_for_text(reply, "#attention")
    assert "sending limit" in shop.overview.text("#attention")
    assert "@example.com" not in shop.overview.text("#attention")
    await shop.expect_uptime(503)

    shop.server.data_reply = lambda _: SMTP_OK
    await shop.expect_delivery(2)
    await shop.expect_uptime(200)


async def test_account_email_waits_for_a_limit_that_is_reported_at_rcpt(
    shop: MailingShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    users = shop.paid_shop.shop
    customer = await users.register()
    shop.server.rcpt_reply = lambda: "550 Daily sending limit reached"
    monkeypatch.setattr(users.outbox, "send", SmtpMailer(shop.server.url).send)
    await users.users_store.txn(success=[email_job(NOTICE_PASSWORD, customer.id)])
    await shop.overview.wait_for_text("550 Daily sending limit reached", "#attention")
    await shop.expect_uptime(503)

    shop.server.rcpt_reply = lambda: SMTP_OK
    await shop.expect_uptime(200)
    assert shop.server.mails


async def test_limit_at_rcpt_needs_no_known_wording(shop: MailingShop) -> None:
    shop.server.rcpt_reply = lambda: "550 RP:QRC 163 smtp13"
    await shop.sell_to("ada", "bob")
    await shop.overview.wait_for_text("550 RP:QRC", "#attention")

    shop.server.rcpt_reply = lambda: SMTP_OK
    await shop.expect_delivery(2)


async def test_one_declined_email_is_no_outage(shop: MailingShop, store: kvstore.Client) -> None:
    attempts = []

    def decline_ada(recipient: str) -> str:
        attempts.append(recipient)
        return "552 5.3.4 Message size exceeds the limit" if recipient.startswith("ada") else SMTP_OK

    async def was_retried() -> bool:
        return len(attempts) > 2

    shop.server.data_reply = decline_ada
    await shop.sell_to("ada")
    await until(was_retried, PATIENCE_S, "two retries")
    orders_store = client_for(store, "orders")
    await tracker.incident_tracker(orders_store).save(orders_store, Service.ORDERS)
    assert (await shop.overview.open()).text("#attention").endswith("attention Jobs waiting for retry: 1")
    await shop.sell_to("bob")
    await shop.expect_delivery(1)


@pytest.mark.parametrize(
    ("service", "kind"), [(Service.ORDERS, jobs.EMAIL_JOB), (Service.USERS, jobs.ACCOUNT_EMAIL_JOB)]
)
def test_retries_outlast_a_daily_limit(service: Service, kind: str) -> None:
    queue = jobs.queue_of(service, kind)
    assert sum(queue.pause_s(attempt, jitter=1) for attempt in range(queue.attempts_max - 1)) > 2 * 24 * 3600
