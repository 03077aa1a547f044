"""A test that fails or hangs ends, and says why."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.loops import CheckedLoop
from tests.support.patience import PATIENCE_S
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Shop
from tests.support.stores import embedded_store

FAILS_AND_HANGS = """
import asyncio, os, pytest, subprocess

async def waits_for_ever():
    await asyncio.Event().wait()

async def stop():
    await waits_for_ever()

@pytest.fixture
def hangs_at_its_end():
    yield
    asyncio.run(stop())

def test_it(hangs_at_its_end):
    os.mkfifo("alive")
    subprocess.Popen(["sleep", "300"], stdout=os.open("alive", os.O_RDWR), start_new_session=True)
    raise ValueError("the first cause")
"""


def test_a_teardown_that_hangs_after_a_failure_ends_with_both_reasons(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(FAILS_AND_HANGS)
    ended = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "tests.support.time_limits", "--time-limit", "2", str(tmp_path)],
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(Path(__file__).parents[2])},
        cwd=tmp_path, capture_output=True, text=True, timeout=PATIENCE_S,
    )  # fmt: skip
    assert ended.returncode == 1
    for part in ("TIME LIMIT: The teardown of test_it.py::test_it", "the first cause", "in waits_for_ever"):
        assert part in ended.stderr
    with open(os.open(tmp_path / "alive", os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0) as alive:
        deadline_s = time.monotonic() + PATIENCE_S
        while alive.read(1) is None:  # it is empty, and a process still has it open
            assert time.monotonic() < deadline_s, "a process of the test has outlived it"
            time.sleep(0.01)


def test_a_listener_that_is_left_open_fails_the_test() -> None:
    loop = CheckedLoop()
    loop.run_until_complete(loop.create_server(asyncio.Protocol, "127.0.0.1", 0))
    with pytest.raises(AssertionError, match="left 1 listeners open"):
        loop.close()
    assert loop.is_closed()


async def test_a_shop_that_cannot_start_closes_its_listeners(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The loop of this test notices a listener that is left."""
    monkeypatch.delattr(Shop, "customer")
    async with embedded_store(tmp_path / "store") as store:
        with pytest.raises(AttributeError, match="customer"):
            await PaidShop(store, tmp_path).__aenter__()


@pytest.mark.idle_clock
async def test_the_idle_clock_does_not_count_the_time_in_which_the_machine_is_busy() -> None:
    async with asyncio.timeout(0.02):
        time.sleep(0.05)
        await asyncio.sleep(0.01)
