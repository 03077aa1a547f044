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
from kvstore import unstable
from services.contracts.shop import Alarm, ShopCache
from services.orders.emails import following
from services.orders.emails.following import BATCH_SIZE, NotificationFollower
from services.orders.emails.sending import DUPLICATES_MAX, OrderEmails, email_job
from services.orders.records.alerts import recent_alerts
from services.orders.records.orders import address_key, order_key
from services.orders.records.public_events import EVENT_LOG, DueEmail, email_entries
from services.orders.records.settings import OWNER_KEY, UNSENT_KEY, read_shop
from services.shared.emails.mailers import EmailMessage, NotSent
from services.shared.emails.smtp import CONNECTIONS_MAX
from services.shared.emails.writing import Templates
from services.shared.events.delivery import Delivery
from services.shared.store.ids import now_ms
from services.shared.work.jobs import EMAIL_BATCH_JOB
from tests.services.orders.emails.test_order_emails import CARD, QUEUE, all_tried, ordered
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import until
from tests.support.shop.job_runs import decode_job, decode_parked
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Outbox


@pytest.fixture
async def order_id(store: kvstore.Client, tmp_path: Path) -> int:
    """Place an order in a shop without a mail server, stop the shop, and return the order's id."""
    async with PaidShop(store, tmp_path, workers=0) as paid:
        await paid.shop.stock(paid.staff, "cup", 1)
        return int((await ordered(paid))["order"]["id"])


async def happen(store: kvstore.Client, order_id: int, versions: range) -> None:
    news = (email_entries([DueEmail(order_id, version, "order-paid")]) for version in versions)
    await store.txn(success=[EVENT_LOG.append(("order.updated", "", {}), *one) for one in news])


async def catch_up(store: kvstore.Client) -> None:
    await NotificationFollower(store, has_mailer=True).catch_up()


async def enqueued(store: kvstore.Client) -> list[int]:
    batches = [decode_job(record.value) async for record in store.scan(prefix=QUEUE.jobs_prefix)]
    return sorted(email[1] for batch in batches for email in batch.arguments["emails"])


def version_of(message: EmailMessage) -> int:
    return int(message.id.split("-")[1])


@asynccontextmanager
async def sending(store: kvstore.Client, mailer: Outbox) -> AsyncIterator[None]:
    """Run one email worker. On exit, interrupt its jobs as if the process had been killed."""
    worker = OrderEmails(store, mailer, Templates(), ShopCache(partial(read_shop, store))).worker
    worker._stop_s = 0
    working = asyncio.create_task(worker.run())
    try:
        yield
    finally:
        working.cancel()
        await asyncio.wait((working,))


async def test_only_a_busy_shop_gathers_emails_for_a_second(store: kvstore.Client) -> None:
    follower = NotificationFollower(store, has_mailer=True)
    for count, pause_s in ((1, 0.1), (30, 1.0), (1, 0.1)):
        await happen(store, 1, range(count))
        await follower.catch_up()
        assert follower._delay_s == pause_s


async def test_a_card_that_pays_at_once_gives_one_email_and_no_job_of_its_own(
    store: kvstore.Client, tmp_path: Path
) -> None:
    outbox, kinds = Outbox(), []
    async with PaidShop(store, tmp_path, mailer=outbox) as paid, store.watch(prefix=QUEUE.jobs_prefix) as changes:
        await paid.shop.stock(paid.staff, "cup", 1)
        await ordered(paid, payment=CARD)
        await outbox.next("order-paid")
        await all_tried(store)
        await store.put(QUEUE.jobs_prefix + b"end", b"")
        async for change in changes:
            if change.key.endswith(b"/end"):
                break
            kinds.append(change.key.split(b"/")[-2].decode())
    assert (outbox.mails, kinds) == ([], [EMAIL_BATCH_JOB] * 2)  # one put and one delete


async def test_racing_processes_enqueue_each_email_once(
    store: kvstore.Client, order_id: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(following, "_RECORDS_PER_STEP", 40)
    await catch_up(store)
    assert await enqueued(store) == [], "adding a mail server must not trigger emails about earlier orders"
    await happen(store, order_id, range(200))
    await asyncio.gather(*(catch_up(store) for _ in range(3)))
    assert await enqueued(store) == [*range(200)]


async def test_a_bad_or_slow_email_holds_up_no_other(
    store: kvstore.Client, order_id: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [NotSent("mail_refused", "no"), NotSent("mail_template", "no"), OSError(), kvstore.Unavailable("no")]
    slow = asyncio.Event()

    class Picky(Outbox):
        async def send(self, mail: EmailMessage) -> None:
            if (version := version_of(mail)) < len(errors):
                raise errors[version] if version < 3 else errors.pop()
            if version == BATCH_SIZE - 1:
                await slow.wait()
            await super().send(mail)

    async def others_are_sent() -> bool:
        return len(outbox.mails) == count - 5

    monkeypatch.setattr(QUEUE, "pause_min_s", QUEUE.pause_max_s)
    outbox, count = Picky(), 2 * DUPLICATES_MAX
    await happen(store, order_id, range(count))
    await catch_up(store)
    async with sending(store, outbox):
        await until(others_are_sent, PATIENCE_S, "the other emails are sent", poll_s=0.01)
        slow.set()
        await all_tried(store, left=2)
    assert sorted(map(version_of, outbox.mails)) == [*range(3, count)]
    waiting = [decode_job(record.value) async for record in store.scan(prefix=QUEUE.jobs_prefix)]
    assert {(job.code, job.attempt) for job in waiting} == {("mail_template", 1), ("mailer_failed", 1)}
    (dead,) = [decode_parked(record.value) async for record in store.scan(prefix=QUEUE.parked_prefix)]
    assert (dead.code, dead.job.subject) == ("mail_refused", f"{order_id}-0-order-paid-0")


async def test_a_kill_at_the_worst_moment_repeats_few(
    store: kvstore.Client, order_id: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    outbox = Outbox()

    async def never_finish(run: unstable.JobRun, **_: Any) -> None:
        await asyncio.Event().wait()

    async def is_stuck() -> bool:
        return len(outbox.mails) >= DUPLICATES_MAX

    await happen(store, order_id, range(12 * BATCH_SIZE))
    await catch_up(store)
    singles = [email_job(DueEmail(order_id, version, "order-paid")) for version in range(12 * BATCH_SIZE, 260)]
    await store.txn(success=list(map(QUEUE.write, singles)))
    with monkeypatch.context() as patched:
        patched.setattr(unstable.JobRun, "finish", never_finish)
        async with sending(store, outbox):
            await until(is_stuck, PATIENCE_S, "all sending slots are in use", poll_s=0.01)
    async with sending(store, outbox), sending(store, outbox):
        await all_tried(store)
    copies = Counter(map(version_of, outbox.mails))
    assert sorted(copies) == [*range(260)]
    assert copies.total() - len(copies) <= DUPLICATES_MAX == 128  # documented in docs/shop/emails.md


async def test_a_batch_that_has_failed_is_split_and_a_damaged_order_stops_only_its_own_email(
    store: kvstore.Client, order_id: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(QUEUE, "pause_min_s", QUEUE.pause_max_s)
    address = await store.get(address_key(order_id))
    assert address is not None
    await store.txn(success=[kvstore.Put(order_key(1), b"?"), kvstore.Put(address_key(1), address.value)])
    erased = 2  # an order without an address record
    for attempt in (0, 1):
        emails = [DueEmail(one, attempt, "order-paid") for one in (1, erased, order_id)]
        batch = decode_job(QUEUE.put(EMAIL_BATCH_JOB, str(attempt), {"emails": emails}).value)
        await store.txn(success=[QUEUE.write(replace(batch, attempt=attempt))])
    outbox = Outbox()
    async with sending(store, outbox):
        await all_tried(store, left=2)
    assert sorted(message.id for message in outbox.mails) == [f"{order_id}-{n}-order-paid-0" for n in (0, 1)]


async def test_no_event_is_deleted_before_its_emails_are_enqueued(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    deliveries: list[Delivery] = []

    async def run(delivery: Delivery, _: object) -> None:
        deliveries.append(delivery)

    monkeypatch.setattr(Delivery, "run", run)
    async with PaidShop(store, tmp_path, workers=0):  # no mail server is configured
        await happen(store, 1, range(3))
        deliveries[0].clock_ms = lambda: 2 * now_ms()
        await deliveries[0].sweep()
    assert (await enqueued(store), (await store.range(prefix=EVENT_LOG.prefix)).records) == ([0, 1, 2], ())


@pytest.mark.parametrize("key", [OWNER_KEY, UNSENT_KEY, None])
async def test_a_damaged_record_is_reported_and_neither_stops_nor_repeats_emails(
    store: kvstore.Client, key: bytes | None
) -> None:
    await happen(store, 1, range(2))
    await catch_up(store)
    damaged = EVENT_LOG.append(("customer-news", "", {"of": 1})) if key is None else kvstore.Put(key, b"?")
    await store.txn(success=[damaged])
    await happen(store, 1, range(2, 4))
    await catch_up(store)
    assert (await enqueued(store), list(await recent_alerts(store))) == ([0, 1, 2, 3], [Alarm.DAMAGED_RECORD])


async def test_small_batches_keep_all_connections_busy(store: kvstore.Client, order_id: int) -> None:
    together = asyncio.Barrier(CONNECTIONS_MAX)

    class Slow(Outbox):
        async def send(self, mail: EmailMessage) -> None:
            await together.wait()
            await super().send(mail)

    for version in range(CONNECTIONS_MAX):  # in a quiet shop, each sale is a batch of its own
        await happen(store, order_id, range(version, version + 1))
        await catch_up(store)
    async with sending(store, outbox := Slow()):
        await all_tried(store)
    assert len(outbox.mails) == CONNECTIONS_MAX


async def test_a_full_store_that_refuses_the_job_of_one_email_repeats_no_other(
    store: kvstore.Client, order_id: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    finish, refusals = unstable.JobRun.finish, [kvstore.QuotaExceeded("full")]

    async def finish_if_room(run: unstable.JobRun, success: list[kvstore.Operation]) -> bool:
        if success and refusals:
            raise refusals.pop()
        return await finish(run, success=success)

    class Picky(Outbox):
        async def send(self, mail: EmailMessage) -> None:
            if not version_of(mail):
                raise NotSent("mail_refused", "no")
            await super().send(mail)

    monkeypatch.setattr(unstable.JobRun, "finish", finish_if_room)
    await happen(store, order_id, range(3))
    await catch_up(store)
    async with sending(store, outbox := Picky()):
        await all_tried(store)
    assert (sorted(map(version_of, outbox.mails)), refusals) == ([1, 2], [])
