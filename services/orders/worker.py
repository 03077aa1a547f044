"""The order service's background worker: `python -m services worker`.

Workers run durable jobs and maintain the order search index (`staff/index.py`). Any number can run, and they share the
service's master key.

With a `Listener`, a worker serves the same monitoring endpoints as the services: `/livez`, `/readyz` (200 while it
holds its lease and can reach the store) and `/metrics` (`services.shared.work.metrics`).
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Sequence
from contextlib import AsyncExitStack

import aiohttp
import structlog
import uvloop
from msgspec import Struct
from prometheus_client import CollectorRegistry

import kvstore
from services.orders.jobs import DEAD_LETTER_REASONS, OrderJobs
from services.orders.migrations import MIGRATIONS
from services.orders.payments.lost_webhooks import ensure_polling_jobs
from services.orders.payments.reconciliation_rounds import ensure_reconciliation_jobs
from services.orders.providers.loading import ProviderFactory
from services.orders.providers.provider import Provider
from services.orders.staff.index import OrderIndex
from services.shared.http.connections import create_connector, raise_descriptor_limit
from services.shared.http.in_flight import STATE
from services.shared.incidents.certificates import OwnCertificates
from services.shared.incidents.tracker import incident_tracker
from services.shared.serving.app import create_monitoring_app
from services.shared.serving.background import log_failure
from services.shared.serving.runner import ServiceRunner
from services.shared.serving.serve import check_host, listening, tune_gc
from services.shared.store.clocks import monitor_clock_skew, wait_for_correct_clock
from services.shared.store.connecting import connect_service
from services.shared.store.master_keys import has_master_key
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data, shop_keys_key
from services.shared.telemetry.metrics import Metrics
from services.shared.work.jobs import queue_of
from services.shared.work.metrics import WorkMetrics
from services.shared.work.worker import RESTART_DELAY_S, Worker

log = structlog.get_logger("services.worker")


class Listener(Struct, frozen=True):
    host: str
    port: int
    insecure: bool = False


def run_worker(
    endpoints: str | None, providers: Sequence[ProviderFactory], stop_s: float, listener: Listener | None = None
) -> None:
    """Run jobs until SIGTERM or SIGINT.

    Running jobs then have `stop_s` seconds to finish, unless a second signal arrives. Other workers pick up any that
    remain. Raises `CannotServe`, `StartupError`, or `ValueError` if `endpoints` is malformed.
    """
    if listener is not None:
        check_host(listener.host, listener.insecure)
    raise_descriptor_limit()
    uvloop.run(_main(endpoints, providers, stop_s, listener))


async def _main(
    endpoints: str | None, providers: Sequence[ProviderFactory], stop_s: float, listener: Listener | None
) -> None:
    loop = asyncio.get_running_loop()
    async with (
        connect_service(endpoints, Service.ORDERS) as store,
        monitor_clock_skew(store),
        # No connection limit is needed, because the number of concurrent jobs is bounded.
        aiohttp.ClientSession(connector=create_connector(limit=0), cookie_jar=aiohttp.DummyCookieJar()) as session,
        AsyncExitStack() as stack,
    ):
        adapters = [factory(session) for factory in providers]
        jobs: OrderJobs = OrderJobs(store, *adapters, share=lambda: worker.share)
        registry = CollectorRegistry()
        metrics = WorkMetrics(
            registry, jobs.handlers, {*DEAD_LETTER_REASONS, Worker.INTERNAL, Worker.CONFLICT, Worker.INTERRUPTED}
        )
        worker = Worker(
            store,
            queue_of(Service.ORDERS),
            jobs.handlers,
            on_dead_letter=jobs.on_dead_letter,
            metrics=metrics,
            stop_s=stop_s,
        )
        app = create_monitoring_app(store, metrics=Metrics(registry), readiness_error=lambda: worker.readiness_error)
        if listener is not None:
            await stack.enter_async_context(listening(ServiceRunner(app), listener.host, listener.port))
        worker_task = asyncio.create_task(_run(store, worker, app[STATE].migrated))
        setup_task = asyncio.create_task(_schedule_reconciliation(store, adapters))

        def stop() -> None:
            app[STATE].stopping = True
            worker_task.cancel()

        for signum in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(signum, stop)
        tune_gc()
        log.info("working", pid=os.getpid())
        await asyncio.wait((worker_task,))
        setup_task.cancel()
        if not worker_task.cancelled():
            worker_task.result()
    log.info("stopped")


async def _run(store: kvstore.Client, worker: Worker, migrated: asyncio.Event) -> None:
    await wait_for_correct_clock(store)
    await _check_master_key(store)
    async with MIGRATIONS.running(store, migrated):
        await migrated.wait()
        index_task = asyncio.create_task(OrderIndex(store).run_indexer())
        index_task.add_done_callback(log_failure)
        certificates = OwnCertificates(store, "worker")
        incidents_task = asyncio.create_task(incident_tracker(store).run(store, Service.ORDERS, certificates.check))
        try:
            await worker.run()
        finally:
            index_task.cancel()
            incidents_task.cancel()


async def _check_master_key(store: kvstore.Client) -> None:
    """Wait until the master key can be checked. Raises `kvstore.StartupError` if it is missing or wrong."""
    while True:
        try:
            # Never create the initial key here, because the service may be configured with a different one.
            if has_master_key(Service.ORDERS) or await store.get(shop_keys_key(Service.ORDERS)):
                await personal_data(store, Service.ORDERS).poll()
                return
            log.info("waiting for the order service to create the master key on its first start")
        except kvstore.StartupError:
            raise
        except kvstore.KvError as error:
            log.warning("cannot check the master key yet", code=error.code)
        await asyncio.sleep(RESTART_DELAY_S)


async def _schedule_reconciliation(store: kvstore.Client, providers: Sequence[Provider]) -> None:
    while True:
        try:
            await ensure_reconciliation_jobs(store)
            await ensure_polling_jobs(store, providers)
        except kvstore.KvError as error:
            log.warning("cannot schedule payment reconciliation yet", code=error.code)
            await asyncio.sleep(RESTART_DELAY_S)
        else:
            return
