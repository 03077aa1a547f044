from __future__ import annotations

import asyncio

import pytest
from structlog.testing import capture_logs

import kvstore
from services.shared.store import clocks
from services.shared.store.clocks import compare_clocks, wait_for_correct_clock
from services.shared.store.ids import now_ms


@pytest.mark.parametrize("ahead_h", [0, -24, 24])
async def test_clock_skew_of_a_day_is_logged(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, ahead_h: int
) -> None:
    monkeypatch.setattr(clocks, "now_ms", lambda: now_ms() + ahead_h * 3_600_000)
    with capture_logs() as logs:
        await compare_clocks(store)
    assert [round(line["ahead_of_nodes_s"] / 3600) for line in logs] == ([ahead_h] if ahead_h else [])


async def test_worker_waits_until_its_clock_is_correct(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker with a fast clock would expire new orders before anyone could pay."""
    ahead_ms = 24 * 3_600_000
    clock_read = asyncio.Event()

    def clock() -> int:
        clock_read.set()
        return now_ms() + ahead_ms

    monkeypatch.setattr(clocks, "now_ms", clock)
    monkeypatch.setattr(clocks, "_RETRY_DELAY_S", 0.01)
    wait_task = asyncio.create_task(wait_for_correct_clock(store))
    for _ in range(2):
        clock_read.clear()
        await clock_read.wait()
    assert not wait_task.done()
    ahead_ms = 0
    await wait_task
