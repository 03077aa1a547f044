"""Runs the order service's erasure jobs, and checks what they leave."""

from __future__ import annotations

from typing import Any

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from kvstore.unstable import Job
from services.orders.privacy.erasure import FORGET_CUSTOMER_JOB
from services.orders.records.orders import address_key
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.support.shop.paid_shop import PaidShop

HOUR_MS = 3_600_000


async def has_address(paid_shop: PaidShop, order: dict[str, Any]) -> bool:
    return await paid_shop.shop.store.get(address_key(order["id"])) is not None


async def erasure_jobs(paid_shop: PaidShop) -> list[Job]:
    records = (await paid_shop.shop.store.range(prefix=jobs.queue_of(Service.ORDERS).jobs_prefix)).records
    queued = [job for record in records if (job := jobs.queue_of(Service.ORDERS).read(record)) is not None]
    return [job for job in queued if job.kind == FORGET_CUSTOMER_JOB]


async def run_erasure(paid_shop: PaidShop, by_ms: int | None = None, user_id: int = 0) -> int:
    """Run the erasure job for an account, by default the buyer's, and return its deadline.

    `by_ms` is the deadline for deleting addresses, and defaults to an hour from now.
    """
    by_ms = now_ms() + HOUR_MS if by_ms is None else by_ms
    job = jobs.put(Service.ORDERS, FORGET_CUSTOMER_JOB, str(user_id or paid_shop.buyer.id), by_ms=by_ms)
    await paid_shop.shop.store.txn(success=[job])

    async def is_done() -> bool:
        return await paid_shop.shop.store.get(job.key) is None

    await until(is_done, PATIENCE_S, "the erasure job to finish", poll_s=0.02)
    return by_ms
