"""Triggers emails to guests and to the owner, and waits for their delivery."""

from __future__ import annotations

import asyncio
import secrets
from typing import Any

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.orders.emails import follower
from services.orders.emails.follower import NotificationFollower
from services.orders.records.public_events import EVENT_LOG
from services.orders.records.settings import UNSENT_KEY
from services.shared.events.records import prefix_range
from services.shared.store.owners import Service
from services.shared.work.jobs import EMAIL_JOB, queue_of
from tests.support.shop.job_runs import decode_job
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import Outbox, Person

QUEUE = queue_of(Service.ORDERS, EMAIL_JOB)
_PROGRESS_READS = (kvstore.Range(UNSENT_KEY), EVENT_LOG.newest, prefix_range(QUEUE.jobs_prefix))


async def place_guest_order(
    paid_shop: PaidShop, email: str = "ada@example.com", language: str = "en", **fields: Any
) -> Any:
    contact = {"email": email, "language": language}
    ship_to = {**ADDRESS, "name": "Jackpot"}
    body = {"lines": [{"sku": "cup", "quantity": 1}], "ship_to": ship_to, "contact": contact, **fields}
    headers = {"Idempotency-Key": secrets.token_hex(16)}
    response = await paid_shop.shop.orders.post("/v1/guest-orders", json=body, headers=headers)
    assert response.status == 201, await response.text()
    return await response.json()


async def wait_for_count(store: kvstore.Client, prefix: bytes, count: int) -> None:
    async def has_count() -> bool:
        return (await store.range(prefix=prefix, count_only=True)).count == count

    await until(has_count, PATIENCE_S, f"{count} keys under {prefix!r}", poll_s=0.01)


async def drain_emails(store: kvstore.Client, remaining: int = 0) -> None:
    """Wait until every email in the log has been attempted, and exactly `remaining` remain as individual jobs."""

    async def is_drained() -> bool:
        await NotificationFollower(store, has_mailer=True).catch_up()
        cursor, newest, queued_jobs = (await store.txn(success=_PROGRESS_READS)).ranges
        kinds = [decode_job(record.value).kind for record in queued_jobs.records]
        return newest.records[0].key in cursor.records[0].value and kinds == [EMAIL_JOB] * remaining

    await until(is_drained, PATIENCE_S, f"exactly {remaining} queued emails", poll_s=0.01)


async def verify_guest_email(paid_shop: PaidShop, placed: dict[str, Any]) -> None:
    assert isinstance(paid_shop.mailer, Outbox)
    code = (await paid_shop.mailer.next("order-payment-due")).text.partition("&confirm=")[2].split()[0]
    guest = Person(0, "", placed["token"])
    await paid_shop.post_ok(guest, f"/v1/orders/{placed['order']['id']}/confirm-email", {"code": code})


async def pop_summaries(store: kvstore.Client) -> list[dict[str, object]]:
    """Run two followers concurrently, then remove the queued email jobs and return their arguments."""
    await asyncio.gather(*(follower.NotificationFollower(store, has_mailer=True).catch_up() for _ in range(2)))
    queued = [QUEUE.read(record) async for record in store.scan(prefix=QUEUE.jobs_prefix)]
    await store.txn(success=[kvstore.Delete(QUEUE.jobs_prefix, end=kvstore.prefix_end(QUEUE.jobs_prefix))])
    return [dict(job.arguments) for job in queued if job is not None]
