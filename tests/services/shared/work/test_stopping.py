"""Shutdown order: running jobs finish before their process exits and before the store stops."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest
from aiohttp import web

import kvstore
from bench.rig.patience import PATIENCE_S, block_until, until
from bench.rig.process import Process
from kvstore import unstable
from services.shared.serving.background import background_task
from services.shared.store.owners import Service
from services.shared.work import jobs
from services.shared.work.worker import Worker

pytestmark = pytest.mark.integration


async def test_jobs_drain_concurrently_with_requests_on_shutdown(store: kvstore.Client) -> None:
    started = asyncio.Event()

    async def handler(run: unstable.JobRun) -> None:
        started.set()
        await until(lambda: worker.share < 1)  # a stopping worker releases its idle partition
        await run.finish(success=[kvstore.Put("done", "")])

    app = web.Application()
    worker = Worker(store, jobs.queue_of(Service.USERS), {"kind": handler}, stop_s=PATIENCE_S)
    app.cleanup_ctx.append(background_task(worker.keep_running, drains_with=app))
    app.freeze()
    await app.startup()
    await store.txn(success=[jobs.put(Service.USERS, "kind", "a")])
    await started.wait()
    await app.shutdown()
    await until(lambda: worker.share < 1)
    await app.cleanup()
    assert await store.get("done") is not None


def test_launcher_stops_the_store_last(tmp_path: Path) -> None:
    def looping_script(name: str, on_stop: str) -> str:
        return f"trap '{on_stop}; echo {name} >> ends; exit' TERM; touch {name}; while :; do sleep 0.05; done"

    processes = {
        "store": looping_script("store", ":"),
        "backup": looping_script("backup", "sleep 0.1"),
        "worker": looping_script("worker", "sleep 0.3"),
        "shown": "until [ -e store -a -e backup -a -e worker ]; do sleep 0.05; done",
    }
    program = f"import os, services.admin.supervisor as s; s.supervise({processes!r}, os.environ, 'shown')"
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, timeout=PATIENCE_S, check=True)
    assert (tmp_path / "ends").read_text().split() == ["worker", "backup", "store"]


@pytest.mark.parametrize(("signal_name", "exit_code"), [("HUP", 0), ("KILL", -9)])
def test_no_process_outlives_the_launcher(tmp_path: Path, signal_name: str, exit_code: int) -> None:
    processes = {
        "store": "trap 'touch stopped' TERM; sleep 600 & touch ready; wait",
        "shown": f"until [ -e ready ]; do sleep 0.05; done; kill -{signal_name} $PPID",
    }
    program = f"import os, services.admin.supervisor as s; s.supervise({processes!r}, os.environ, 'shown')"
    assert subprocess.run([sys.executable, "-c", program], cwd=tmp_path, timeout=PATIENCE_S).returncode == exit_code
    block_until((tmp_path / "stopped").exists)


def test_launcher_restarts_processes_only_after_a_successful_startup(tmp_path: Path) -> None:
    def launcher(foreground: str, worker: str) -> Process:
        processes = {"shown": foreground, "store": "echo >> starts; exec sleep 600", "worker": worker}
        program = (
            "import os, services.admin.supervisor as s; s._LOG_BYTES_MAX = 10; "
            f"exit(s.supervise({processes!r}, os.environ, 'shown', auto_restart=True))"
        )
        return Process(tmp_path / "terminal", [sys.executable, "-c", program], directory=tmp_path)

    # This script leaves behind a child process that keeps its output pipe open.
    crash_script = "until [ -s ready ] && ! kill -0 $(cat ready); do sleep 0.05; done; seq 99; sleep 600 & kill -9 $$"
    with launcher("echo $$ > ready", crash_script) as running:
        running.wait_for_log("worker exited unexpectedly, and will restart in 1 s")
        assert running.stop() == 0
    assert (tmp_path / "starts").read_text() == "\n"
    assert sum(log.stat().st_size for log in tmp_path.glob("data/logs/worker*")) <= 24
    with launcher("sleep 600", "echo a wrong setting; exit 2") as misconfigured:
        assert misconfigured.reap() == 2
        assert "a wrong setting" in misconfigured.log()
