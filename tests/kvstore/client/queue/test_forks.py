"""A handler's child processes can be terminated, and their signals do not stop the worker."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from bench.rig.patience import PATIENCE_S

pytestmark = pytest.mark.slow

PRELUDE = """
import asyncio, importlib, multiprocessing, os, signal, subprocess, sys, time, kvstore

directory, runner = sys.argv[1:]

def check_sigterm(handler=signal.SIG_DFL):
    assert signal.getsignal(signal.SIGTERM) == handler
    assert signal.pthread_sigmask(signal.SIG_BLOCK, []) == {signal.SIGUSR1}

signal.pthread_sigmask(signal.SIG_SETMASK, [signal.SIGUSR1])  # the program's own mask must survive
"""

TERMINATES_CHILDREN = """
def terminate_children():
    parent_handler = signal.getsignal(signal.SIGTERM)
    context = multiprocessing.get_context("fork")
    for _ in range(10):  # the signal usually arrives before the child has run any Python
        child = context.Process(target=time.sleep, args=[10])
        child.start()
        child.terminate()
        child.join()
        assert child.exitcode == -signal.SIGTERM
    subprocess.run(["true"], preexec_fn=check_sigterm, check=True)
    with context.Pool(2) as pool:
        pool.apply(check_sigterm)
    check_sigterm(parent_handler)

def blocking_handler(txn, job):
    try:
        terminate_children()
        print("done", flush=True)
    finally:
        os.kill(os.getpid(), signal.SIGTERM)

async def handler(txn, job):
    try:
        terminate_children()
        await asyncio.to_thread(terminate_children)
        for preexec_fn in (None, os.setsid):
            child = await asyncio.create_subprocess_exec("sleep", "10", preexec_fn=preexec_fn)
            child.terminate()
            assert await child.wait() == -signal.SIGTERM
        print("done", flush=True)
    finally:
        signal.raise_signal(signal.SIGTERM)

async def main():
    async with kvstore.open_embedded(directory) as kv:
        await kv.queue("jobs", int).put(1)
        await kv.queue("jobs", int).work(handler)

if runner == "blocking":
    with kvstore.open_embedded_sync(directory) as kv:
        kv.queue("jobs", int).put(1)
        kv.queue("jobs", int).work(blocking_handler)
else:
    importlib.import_module(runner).run(main())
"""

HANDLES_SIGTERM_ITSELF = """
async def handler(txn, job):
    child = multiprocessing.get_context("fork").Process(target=signal.raise_signal, args=[signal.SIGTERM])
    child.start()
    child.join()
    print(child.exitcode)
    signal.raise_signal(signal.SIGUSR2)

async def main():
    async with kvstore.open_embedded(directory) as kv:
        await kv.queue("jobs", int).put(1)
        working = asyncio.create_task(kv.queue("jobs", int).work(handler))
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, print, "the parent got SIGTERM")
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR2, working.cancel)
        await asyncio.wait([working])

importlib.import_module(runner).run(main())
"""


def run_program(program: str, directory: Path, runner: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", PRELUDE + program, str(directory), runner]
    return subprocess.run(command, timeout=PATIENCE_S, check=False, capture_output=True, text=True)


@pytest.mark.parametrize("runner", ["blocking", "asyncio", "uvloop"])
def test_children_can_be_terminated(tmp_path: Path, runner: str) -> None:
    process = run_program(TERMINATES_CHILDREN, tmp_path, runner)
    assert (process.stdout, process.returncode) == ("done\n", -signal.SIGTERM), process.stderr


@pytest.mark.parametrize("runner", ["asyncio", "uvloop"])
def test_child_keeps_the_programs_handler_but_does_not_signal_the_parent(tmp_path: Path, runner: str) -> None:
    process = run_program(HANDLES_SIGTERM_ITSELF, tmp_path, runner)
    assert (process.stdout, process.returncode) == ("0\n", 0), process.stderr
