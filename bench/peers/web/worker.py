"""The peer's payment worker: `python -m bench.peers.web.worker PROVIDER_URL`. Several may run concurrently.

It claims jobs in batches (`FOR UPDATE SKIP LOCKED`), authorises and captures in a single call through our provider
adapter, and stores the results in batches. Any stored intent may already have been sent, so it is retried with the same
key until the response is stored. Until then, the order cannot expire or accept another payment.

The worker polls instead of using LISTEN, because committing a NOTIFY takes a database-wide lock, and under load nearly
every poll finds jobs.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from typing import Any

import aiohttp
import uvloop

from bench.peers.web.batches import Batcher
from bench.peers.web.orders import open_pool
from demo.sandbox.adapter import open_sandbox
from services.orders.providers.provider import (
    Authorise,
    Declined,
    Lookup,
    Operation,
    Pending,
    Provider,
    ProviderRefused,
    ProviderUnknown,
    RequiresAction,
    Succeeded,
    Void,
    request_key,
)
from services.shared.http.connections import create_connector, raise_descriptor_limit
from services.shared.serving.serve import tune_gc
from services.shared.store.ids import now_ms

READY_MESSAGE = "worker started"
JOBS_MAX = 2048  # concurrent jobs; allows 6,800 sales per second at a provider latency of 300 ms
CLAIM_TIMEOUT_MS = 30_000  # a job makes at most two calls, of at most 10 s each
RECHECK_INTERVAL_MS = 5_000  # how often to look up a pending payment if no webhook arrives
_POLL_INTERVAL_S = 0.01  # unnoticeable to buyers, yet collects about ten jobs per claim under load
_POOL_SIZE = 3  # for claims, results, and expiry


class Worker:
    def __init__(self, pool: Any, provider: Provider) -> None:
        self._pool = pool
        self._provider = provider
        self._results: Batcher[tuple[object, ...], None] = Batcher(self._finish_all)
        self._running_count = 0

    async def run(self) -> None:
        """Process jobs until cancelled. Database errors are fatal, so that a benchmark cannot overlook them."""
        async with asyncio.TaskGroup() as group:
            while True:
                await self.claim(group, now_ms())
                await asyncio.sleep(_POLL_INTERVAL_S)

    async def claim(self, group: asyncio.TaskGroup, at_ms: int) -> None:
        jobs = await self._pool.fetch(
            "SELECT * FROM claim_jobs($1, $2, $3)", at_ms, CLAIM_TIMEOUT_MS, JOBS_MAX - self._running_count
        )
        self._running_count += len(jobs)
        for job in jobs:
            group.create_task(self._run_job(job, at_ms))

    async def _run_job(self, job: Any, at_ms: int) -> None:
        try:
            if job["payment"]:
                result = await self._settle(job, at_ms)
                await self._results.add((job["due_ms"], job["order_id"], job["payment"], *result))
            else:
                await self._pool.execute("SELECT expire_order($1, $2, $3)", job["due_ms"], job["order_id"], at_ms)
        except ProviderUnknown as error:
            print(f"order {job['order_id']}: {error}. The job will be retried", file=sys.stderr)
        finally:
            self._running_count -= 1

    async def _settle(self, job: Any, at_ms: int) -> tuple[str, str | None]:
        """Call the provider, and return the payment's new state and its charge id. Raises `ProviderUnknown`."""
        key = request_key(job["order_id"], job["payment"], Operation.AUTHORISE)
        try:
            if job["state"] == "started":
                result: object = await self._provider.authorise(
                    Authorise(
                        key, amount=job["total"], currency=job["currency"], token=job["token"], reference=job["number"],
                        capture=True,
                    )
                )  # fmt: skip
            else:
                result = await self._provider.find(Lookup(key))
        except ProviderRefused as error:
            if error.is_retryable:
                raise ProviderUnknown(error.code, error.detail) from None
            return "failed", None
        if isinstance(result, Succeeded) and result.charge.captured == job["total"]:
            return "captured", result.charge.id
        if isinstance(result, Declined):
            return "failed", result.charge_id
        if not isinstance(result, Pending | RequiresAction):
            raise ProviderUnknown("answer_invalid", f"unexpected response from the provider: {result}")
        if at_ms >= job["expires_ms"]:
            void = Void(request_key(job["order_id"], job["payment"], Operation.VOID), charge=result.charge_id)
            with suppress(ProviderRefused):  # the charge has since been settled; the next job looks up its result
                await self._provider.void(void)
        return "waiting", result.charge_id

    async def _finish_all(self, batch: list[tuple[object, ...]]) -> None:
        now = now_ms()
        await self._pool.execute("SELECT finish_payments($1, $2, $3)", batch, now, now + RECHECK_INTERVAL_MS)


async def _main(provider_url: str) -> None:
    async with open_pool(_POOL_SIZE) as pool, aiohttp.ClientSession(connector=create_connector(JOBS_MAX)) as session:
        worker = Worker(pool, open_sandbox(session, provider_url))
        print(READY_MESSAGE, flush=True)
        await worker.run()


if __name__ == "__main__":
    raise_descriptor_limit()
    tune_gc()
    uvloop.run(_main(sys.argv[1]))
