"""Running jobs end before their process does, and before their store does."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

from aiohttp import web

import kvstore
from services.shared.serving.background import beside
from services.shared.store.owners import Service
from services.shared.work import jobs
from services.shared.work.worker import Worker
from tests.support.patience import PATIENCE_S, until


async def test_the_jobs_of_a_service_end_while_its_last_requests_do(store: kvstore.Client) -> None:
    has_begun = asyncio.Event()

    async def handler(run: kvstore.JobRun) -> None:
        has_begun.set()
        await until(lambda: worker.share < 1)  # it has released its idle partition, so it is stopping
        await run.finish(success=[kvstore.Put("done", "")])

    app, worker = web.Application(), Worker(store, jobs.queue_of(Service.USERS), {"kind": handler}, stop_s=PATIENCE_S)
    app.cleanup_ctx.append(beside(worker.keep_running, drains_with=app))
    app.freeze()
    await app.startup()
    await store.txn(success=[jobs.put(Service.USERS, "kind", "a")])
    await has_begun.wait()
    await app.shutdown()
    await until(lambda: worker.share < 1)
    await app.cleanup()
    assert await store.get("done") is not None


def test_the_launcher_stops_the_store_last(tmp_path: Path) -> None:
    def until_stopped(name: str, last_work: str) -> str:
        return f"trap '{last_work}; echo {name} >> ends; exit' TERM; touch {name}; while :; do sleep 0.05; done"

    processes = {
        "store": until_stopped("store", ":"),
        "worker": until_stopped("worker", "sleep 0.3"),
        "shown": "until [ -e store -a -e worker ]; do sleep 0.05; done",
    }
    program = f"import os, services.admin.supervisor as s; s.supervise({processes!r}, os.environ, 'shown')"
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, timeout=PATIENCE_S, check=True)
    assert (tmp_path / "ends").read_text().split() == ["worker", "store"]
