"""A month of ordinary trade raises no alert. Run it with `-s` to see how many reads it costs at Stripe.

The clock advances from one job to the next. The test runs the jobs and the periodic checks itself, because the
processes' timers follow real time. So do the store's leases, which therefore outlast the month.

To save time, the event feed is polled hourly, and its reads are scaled up to the real interval.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path

import pytest
import time_machine
from aiosmtpd.smtp import SMTP, Envelope, Session
from msgspec.structs import replace

import kvstore
from kvstore.unstable import JobRun
from services.admin.audit.run import audit
from services.orders import schedules
from services.orders.jobs import OrderJobs
from services.orders.payments import lost_webhooks
from services.orders.payments.lost_webhooks import POLL_INTERVAL_MS, ensure_polling_jobs
from services.orders.payments.reconciliation_rounds import ensure_reconciliation_jobs
from services.orders.providers.provider import LIST_MAX
from services.orders.records import backups
from services.orders.records.alerts import open_incident_names, recent_alerts, recent_store_alarms
from services.orders.records.settings import StoredOwner, owner_write
from services.orders.worker_watchdog import WorkerWatchdog
from services.shared.emails.smtp import SmtpMailer
from services.shared.incidents import tracker
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work.jobs import queue_of
from services.shared.work.worker import Worker
from tests.services.orders.emails.mailing import drain_emails, place_guest_order
from tests.support.fakes.fake_stripe import RETURN_URL, FakeStripe, Json, fake_stripe, signed_webhook
from tests.support.fakes.mail_server import EmailServer
from tests.support.shop.job_runs import create_job_run
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.programs import client_for

QUEUE = queue_of(Service.ORDERS)
MARKER = QUEUE.jobs_prefix + b"~"  # outside all partitions; shows when a watch has caught up
HOUR_MS = 3_600_000
MONTH_H = 30 * 24
RESTART_INTERVAL_H = 5 * 24
REFUND_DELAY_H = 4 * 24
OWNER = "owner@example.com"


class PickyEmailServer(EmailServer):
    async def handle_RCPT(self, _: SMTP, __: Session, envelope: Envelope, address: str, ___: list[str]) -> str:
        if address.startswith("typo"):
            return "550 5.1.1 No such user"
        return await super().handle_RCPT(_, __, envelope, address, ___)


class Month:
    """Of every ten paid orders, one has a mistyped address and one is cancelled and refunded slowly.

    Parcels leave after a day, and are never marked as delivered. Two more customers give up after a declined card.
    """

    def __init__(
        self,
        store: kvstore.Client,
        changes: AsyncIterator[kvstore.Event],
        stripe: FakeStripe,
        shift: Callable[[float], None],
        orders: int,
    ) -> None:
        self._store = store
        self._worker_store = client_for(store, "worker")
        self._service_store = client_for(store, "orders")
        self._changes = changes  # of the job queue
        self._runs: dict[bytes, JobRun] = {}
        self._stripe = stripe
        self._shift = shift
        self._sent_events = 0
        self._agenda: dict[int, list[Callable[[], Awaitable[object]]]] = defaultdict(list)  # by hour
        self._paths: list[str] = []
        self.hour = 0
        for number in range(orders):
            hour = number * (MONTH_H - REFUND_DELAY_H - 24) // orders
            self._agenda[hour].append(partial(self._buy, number))
            if number % 5 == 0:  # Stripe does not report a decline, so the shop only sees the order expire
                self._agenda[hour].append(partial(self._check_out, f"declined{number}@example.com"))

    async def restart(self, paid_shop: PaidShop) -> None:
        """Switch to a new service, and start a new worker a minute later."""
        self._shop = paid_shop
        self._watchdog = WorkerWatchdog(self._service_store)
        for _ in range(2):
            await self._assert_no_alert()
            self._shift(tracker.CHECK_INTERVAL_S)
        provider = self._stripe.provider()
        provider.method = replace(provider.method, calls_per_s=0)  # the rate limiter waits in real time
        jobs = OrderJobs(self._worker_store, provider)
        self._worker = Worker(self._worker_store, QUEUE, jobs.handlers, on_dead_letter=jobs.on_dead_letter)
        await ensure_reconciliation_jobs(self._worker_store)
        await ensure_polling_jobs(self._worker_store, [provider])

    async def run_hour(self) -> None:
        end_ms = now_ms() + HOUR_MS
        for action in self._agenda[self.hour]:
            await action()
        await self._run_jobs(end_ms)
        if self._agenda[self.hour] or self.hour % 12 == 0:
            await schedules.reset_misdated_schedules(self._service_store)
            await drain_emails(self._store)
            await self._assert_no_alert()
        self.hour += 1

    async def outcomes(self) -> Counter[tuple[str, ...]]:
        """Count the orders by their state and attention codes."""
        await self._assert_no_alert()
        self._shop.staff = await self._shop.shop.staff()
        orders = [await self._shop.get(path, self._shop.staff) for path in self._paths]
        return Counter([(order["state"], *await self._shop.attention_codes(order)) for order in orders])

    async def _assert_no_alert(self) -> None:
        await self._watchdog.check()
        for client in (self._service_store, self._worker_store):
            await tracker.incident_tracker(client).save(client, Service.ORDERS)
        for read_alerts in (open_incident_names, recent_alerts, recent_store_alarms):
            assert not await read_alerts(self._store), f"in hour {self.hour}"
        assert not (await self._store.range(prefix=QUEUE.parked_prefix)).records
        assert (await self._shop.shop.orders.get("/uptime")).ok

    async def _run_jobs(self, until_ms: int) -> None:
        """Run jobs up to a time. As in a worker, only jobs with different subjects run concurrently."""
        while True:
            await self._send_webhooks()
            runs = await self._queued_runs()
            next_ms = min(until_ms, *(run.job.due_ms for run in runs))
            self._shift(max(0, math.ceil((next_ms - now_ms()) / 1000)))
            due_runs = {run.job.subject: run for run in runs if run.job.due_ms <= now_ms()}
            if not due_runs:
                return
            await asyncio.gather(*map(self._worker.attempt, due_runs.values()))

    async def _queued_runs(self) -> list[JobRun]:
        """Return the queued jobs. A scan would get slower with each finished job, because nothing is compacted."""
        await self._store.put(MARKER, b"")
        async for change in self._changes:
            if change.key == MARKER:
                break
            if change.record is None:
                del self._runs[change.key]
            else:
                self._runs[change.key] = create_job_run(self._worker_store, Service.ORDERS, change.record)
        return list(self._runs.values())

    async def _send_webhooks(self) -> None:
        for event in self._stripe.events[self._sent_events :]:
            headers, body = signed_webhook(event)
            assert (await self._shop.shop.orders.post("/v1/webhooks/stripe", data=body, headers=headers)).ok
            self._sent_events += 1

    async def _check_out(self, email: str) -> str:
        """Place an order, create its Checkout Session, and return the order's path."""
        placed = await place_guest_order(self._shop, email, payment={"provider": "stripe", "return_url": RETURN_URL})
        self._paths.append(f"/v1/orders/{placed['order']['id']}")
        await self._run_jobs(now_ms())
        return self._paths[-1]

    async def _buy(self, number: int) -> None:
        path = await self._check_out(f"{'typo' if number % 10 == 3 else 'customer'}{number}@example.com")
        intent_id = await self._stripe.pay(next(reversed(self._stripe.sessions.values()))["url"])
        if number % 10 == 7:
            self._agenda[self.hour + 1].append(partial(self._post_as_staff, f"{path}/cancel"))
            self._agenda[self.hour + 1 + REFUND_DELAY_H].append(partial(self._complete_refund, intent_id))
        else:
            self._agenda[self.hour + 24].append(partial(self._post_as_staff, f"{path}/shipments"))

    async def _post_as_staff(self, path: str) -> None:
        await self._shop.post_ok(await self._shop.shop.staff(), path, {})

    async def _complete_refund(self, intent_id: str) -> None:
        refunds = self._stripe.ledger.objects["refunds"].values()
        (refund,) = [refund for refund in refunds if refund["payment_intent"] == intent_id]
        refund["status"] = "succeeded"
        self._stripe._emit("refund.updated", refund)


def leave_pending(create_refund: Callable[[Json], Json], params: Json) -> Json:
    refund = create_refund(params)
    refund["status"] = "pending"
    return refund


@pytest.mark.slow
@pytest.mark.parametrize("orders", [10, 100])
async def test_ordinary_month_raises_no_alert_and_stays_within_stripes_read_limit(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, orders: int
) -> None:
    monkeypatch.setattr(tracker, "monotonic", time.time)
    for module in (lost_webhooks, schedules):
        monkeypatch.setattr(module, "POLL_INTERVAL_MS", HOUR_MS)
    monkeypatch.setattr(backups, "is_nearly_full", lambda *_: False)  # whatever the state of this machine's disk
    with time_machine.travel(int(time.time()), tick=False) as clock:
        async with (
            fake_stripe() as stripe,
            PickyEmailServer.open() as smtp,
            store.watch(prefix=QUEUE.jobs_prefix) as changes,
        ):
            stripe.page_size = LIST_MAX
            monkeypatch.setattr(stripe.ledger, "refund", partial(leave_pending, stripe.ledger.refund))
            month = Month(store, changes, stripe, clock.shift, orders)
            while month.hour < MONTH_H:
                async with PaidShop(
                    store,
                    tmp_path,
                    workers=0,
                    pay_within_s=1800,
                    mailer=SmtpMailer(smtp.url),
                    extra_providers=[stripe.provider],
                ) as paid_shop:
                    if month.hour == 0:
                        await paid_shop.shop.stock(paid_shop.staff, "cup", 1000)
                        await store.txn(success=[await owner_write(store, StoredOwner(OWNER))])
                    await month.restart(paid_shop)
                    for _ in range(RESTART_INTERVAL_H):
                        await month.run_hour()
                    outcomes = await month.outcomes()
            reads = Counter(exchange.path.split("/")[2] for exchange in stripe.exchanges if exchange.method == "GET")
            await store.delete(MARKER)
            assert (await audit(store, stripe.provider())).violations == []

    assert reads["events"] >= MONTH_H
    reads["events"] *= HOUR_MS // POLL_INTERVAL_MS
    print(f"\n{orders} orders: {reads.total()} reads from Stripe, {dict(reads)}")
    assert reads.total() <= max(10_000, 500 * orders)
    assert outcomes == {
        ("confirmed",): orders * 8 // 10,
        ("confirmed", "email_rejected"): orders // 10,
        ("cancelled",): orders // 10,
        ("expired",): orders // 5,
    }
    subjects = [message["Subject"] for recipients, message in smtp.mails if recipients == [OWNER]]
    assert any("Orders to ship" in subject for subject in subjects)
    assert not [subject for subject in subjects if "Alert" in subject]
