"""Emails are enqueued in batches from the event log. None is lost, and duplicates are bounded."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from kvstore import unstable
from services.contracts.shop import AlertKind, ShopCache
from services.orders.emails import follower
from services.orders.emails.follower import BATCH_SIZE, NotificationFollower
from services.orders.emails.sending import DUPLICATES_MAX, OrderEmails, email_job
from services.orders.records.alerts import recent_alerts
from services.orders.records.orders import address_key, order_key
from services.orders.records.public_events import EVENT_LOG, DueEmail, email_entries
from services.orders.records.settings import OWNER_KEY, UNSENT_KEY, read_shop
from services.shared.emails.mailers import EmailMessage, NotSent
from services.shared.emails.rendering import Templates
from services.shared.emails.smtp import CONNECTIONS_MAX
from services.shared.events.delivery import Delivery
from services.shared.store.ids import now_ms
from services.shared.work.jobs import EMAIL_BATCH_JOB
from tests.services.orders.emails.mailing import QUEUE, drain_emails, place_guest_order
from tests.services.orders.ordering import CARD
from tests.support.shop.job_runs import decode_job, decode_parked
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Outbox

pytestmark = pytest.mark.integration


@pytest.fixture
async def order_id(store: kvstore.Client, tmp_path: Path) -> int:
    """Place an order in a shop without a mail server, stop the shop, and return the order's id."""
    async with PaidShop(store, tmp_path, workers=0) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 1)
        return int((await place_guest_order(paid_shop))["order"]["id"])


async def append_events(store: kvstore.Client, order_id: int, versions: range) -> None:
    entry_groups = (email_entries([DueEmail(order_id, version, "order-paid")]) for version in versions)
    await store.txn(success=[EVENT_LOG.append(("order.updated", "", {}), *entries) for entries in entry_groups])


async def catch_up(store: kvstore.Client) -> None:
    await NotificationFollower(store, has_mailer=True).catch_up()


async def enqueued_versions(store: kvstore.Client) -> list[int]:
    batches = [decode_job(record.value) async for record in store.scan(prefix=QUEUE.jobs_prefix)]
    return sorted(email[1] for batch in batches for email in batch.arguments["emails"])


def version_of(message: EmailMessage) -> int:
    return int(message.id.split("-")[1])


@asynccontextmanager
async def running_worker(store: kvstore.Client, mailer: Outbox) -> AsyncIterator[None]:
    """Run one email worker. On exit, interrupt its jobs as if the process had been killed."""
    worker = OrderEmails(store, mailer, Templates(), ShopCache(partial(read_shop, store))).worker
    worker._stop_s = 0
    task = asyncio.create_task(worker.run())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait((task,))


async def test_batching_delay_grows_only_under_load(store: kvstore.Client) -> None:
    follower = NotificationFollower(store, has_mailer=True)
    for count, delay_s in ((1, 0.1), (30, 1.0), (1, 0.1)):
        await append_events(store, 1, range(count))
        await follower.catch_up()
        assert follower._delay_s == delay_s


async def test_instant_card_payment_sends_one_email_through_a_batch_job(store: kvstore.Client, tmp_path: Path) -> None:
    outbox = Outbox()
    kinds = []
    async with PaidShop(store, tmp_path, mailer=outbox) as paid_shop, store.watch(prefix=QUEUE.jobs_prefix) as changes:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 1)
        await place_guest_order(paid_shop, payment=CARD)
        await outbox.next("order-paid")
        await drain_emails(store)
        await store.put(QUEUE.jobs_prefix + b"end", b"")
        async for change in changes:
            if change.key.endswith(b"/end"):
                break
            kinds.append(change.key.split(b"/")[-2].decode())
    assert (outbox.mails, kinds) == ([], [EMAIL_BATCH_JOB] * 2)  # one put and one delete


async def test_racing_processes_enqueue_each_email_once(
    store: kvstore.Client, order_id: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(follower, "_RECORDS_PER_STEP", 40)
    await catch_up(store)
    assert await enqueued_versions(store) == [], "adding a mail server must not trigger emails about earlier orders"
    await append_events(store, order_id, range(200))
    await asyncio.gather(*(catch_up(store) for _ in range(3)))
    assert await enqueued_versions(store) == [*range(200)]


async def test_failing_or_slow_email_does_not_block_others(
    store: kvstore.Client, order_id: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [NotSent("mail_refused", "no"), NotSent("mail_template", "no"), OSError(), kvstore.Unavailable("no")]
    unblock = asyncio.Event()

    class FlakyOutbox(Outbox):
        async def send(self, mail: EmailMessage) -> None:
            if (version := version_of(mail)) < len(errors):
                raise errors[version] if version < 3 else errors.pop()
            if version == BATCH_SIZE - 1:
                await unblock.wait()
            await super().send(mail)

    async def others_are_sent() -> bool:
        return len(outbox.mails) == count - 5

    monkeypatch.setattr(QUEUE, "pause_min_s", QUEUE.pause_max_s)
    outbox, count = FlakyOutbox(), 2 * DUPLICATES_MAX
    await append_events(store, order_id, range(count))
    await catch_up(store)
    async with running_worker(store, outbox):
        await until(others_are_sent, PATIENCE_S, "the other emails to be sent", poll_s=0.01)
        unblock.set()
        await drain_emails(store, remaining=2)
    assert sorted(map(version_of, outbox.mails)) == [*range(3, count)]
    queued_jobs = [decode_job(record.value) async for record in store.scan(prefix=QUEUE.jobs_prefix)]
    assert {(job.code, job.attempt) for job in queued_jobs} == {("mail_template", 1), ("mailer_failed", 1)}
    (dead_letter,) = [decode_parked(record.value) async for record in store.scan(prefix=QUEUE.parked_prefix)]
    assert (dead_letter.code, dead_letter.job.subject) == ("mail_refused", f"{order_id}-0-order-paid-0")


async def test_worst_case_kill_sends_a_bounded_number_of_duplicates(
    store: kvstore.Client, order_id: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    outbox = Outbox()

    async def never_finish(run: unstable.JobRun, **_: Any) -> None:
        await asyncio.Event().wait()

    async def is_stuck() -> bool:
        return len(outbox.mails) >= DUPLICATES_MAX

    await append_events(store, order_id, range(12 * BATCH_SIZE))
    await catch_up(store)
    single_jobs = [email_job(DueEmail(order_id, version, "order-paid")) for version in range(12 * BATCH_SIZE, 260)]
    await store.txn(success=list(map(QUEUE.write, single_jobs)))
    with monkeypatch.context() as patched:
        patched.setattr(unstable.JobRun, "finish", never_finish)
        async with running_worker(store, outbox):
            await until(is_stuck, PATIENCE_S, "the worker to stall", poll_s=0.01)
    async with running_worker(store, outbox), running_worker(store, outbox):
        await drain_emails(store)
    copies = Counter(map(version_of, outbox.mails))
    assert sorted(copies) == [*range(260)]
    assert copies.total() - len(copies) <= DUPLICATES_MAX == 128  # documented in docs/shop/emails.md


async def test_failed_batch_is_split_and_damaged_order_blocks_only_its_email(
    store: kvstore.Client, order_id: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(QUEUE, "pause_min_s", QUEUE.pause_max_s)
    address = await store.get(address_key(order_id))
    assert address is not None
    await store.txn(success=[kvstore.Put(order_key(1), b"?"), kvstore.Put(address_key(1), address.value)])
    erased_order_id = 2  # an order without an address record
    for attempt in (0, 1):
        emails = [DueEmail(target_id, attempt, "order-paid") for target_id in (1, erased_order_id, order_id)]
        batch = decode_job(QUEUE.put(EMAIL_BATCH_JOB, str(attempt), {"emails": emails}).value)
        await store.txn(success=[QUEUE.write(replace(batch, attempt=attempt))])
    outbox = Outbox()
    async with running_worker(store, outbox):
        await drain_emails(store, remaining=2)
    assert sorted(message.id for message in outbox.mails) == [f"{order_id}-{n}-order-paid-0" for n in (0, 1)]


async def test_no_event_is_deleted_before_its_emails_are_enqueued(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    deliveries: list[Delivery] = []

    async def run(delivery: Delivery, _: object) -> None:
        deliveries.append(delivery)

    monkeypatch.setattr(Delivery, "run", run)
    async with PaidShop(store, tmp_path, workers=0):  # no mail server is configured
        await append_events(store, 1, range(3))
        deliveries[0].clock_ms = lambda: 2 * now_ms()
        await deliveries[0].sweep()
    assert (await enqueued_versions(store), (await store.range(prefix=EVENT_LOG.prefix)).records) == ([0, 1, 2], ())


@pytest.mark.parametrize("key", [OWNER_KEY, UNSENT_KEY, None])
async def test_damaged_record_alerts_without_blocking_or_repeating_emails(
    store: kvstore.Client, key: bytes | None
) -> None:
    await append_events(store, 1, range(2))
    await catch_up(store)
    damaged = EVENT_LOG.append(("customer-news", "", {"of": 1})) if key is None else kvstore.Put(key, b"?")
    await store.txn(success=[damaged])
    await append_events(store, 1, range(2, 4))
    await catch_up(store)
    assert (await enqueued_versions(store), list(await recent_alerts(store))) == (
        [0, 1, 2, 3],
        [AlertKind.DAMAGED_RECORD],
    )


async def test_small_batches_keep_all_connections_busy(store: kvstore.Client, order_id: int) -> None:
    barrier = asyncio.Barrier(CONNECTIONS_MAX)

    class BlockingOutbox(Outbox):
        async def send(self, mail: EmailMessage) -> None:
            await barrier.wait()
            await super().send(mail)

    for version in range(CONNECTIONS_MAX):  # in a quiet shop, each sale is a batch of its own
        await append_events(store, order_id, range(version, version + 1))
        await catch_up(store)
    async with running_worker(store, outbox := BlockingOutbox()):
        await drain_emails(store)
    assert len(outbox.mails) == CONNECTIONS_MAX


async def test_full_store_rejecting_a_retry_job_causes_no_duplicates(
    store: kvstore.Client, order_id: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    finish = unstable.JobRun.finish
    errors = [kvstore.QuotaExceeded("full")]

    async def finish_failing_once(run: unstable.JobRun, success: list[kvstore.Operation]) -> bool:
        if success and errors:
            raise errors.pop()
        return await finish(run, success=success)

    class RejectingOutbox(Outbox):
        async def send(self, mail: EmailMessage) -> None:
            if not version_of(mail):
                raise NotSent("mail_refused", "no")
            await super().send(mail)

    monkeypatch.setattr(unstable.JobRun, "finish", finish_failing_once)
    await append_events(store, order_id, range(3))
    await catch_up(store)
    async with running_worker(store, outbox := RejectingOutbox()):
        await drain_emails(store)
    assert (sorted(map(version_of, outbox.mails)), errors) == ([1, 2], [])
