"""How `LogSync` chooses between syncing on the event loop and in a thread."""

from __future__ import annotations

import asyncio
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

import pytest

from kvstore.raft.log.sync import SLOW_S, SLOW_WEIGHT, SLOWNESS_MAX, VERY_SLOW_S, LogSync
from kvstore.raft.log.wal import Wal
from kvstore.system.env import Environment, SystemClock
from kvstore.system.timing.meters import Meter
from tests.kvstore.raft.fixtures import SEGMENT_BYTES, data
from tests.support.fakes.files import FaultyFile, FaultyFiles
from tests.support.fakes.network import FakeNetwork, VirtualTime


class Bench:
    """A log whose syncs spend `sync_s` on the disk and `cpu_delay_s` waiting for a CPU.

    Work submitted to a thread runs only when the test calls `finish_thread`.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_s = 10.0
        self.sync_s = 0.0
        self.processor_s = self.waited_s = 0.0
        self.files = FaultyFiles()
        self.threads: list[Callable[[], None]] = []
        self.synced = 0
        self.is_disk_busy = False
        self.errors: list[BaseException] = []
        network = FakeNetwork(VirtualTime())
        self.wal = Wal.open(self.files, "/wal", node_id="1", segment_bytes=SEGMENT_BYTES)
        env = Environment(self, random.Random(1), self, network.host("a"), self.files)
        self.sync = LogSync(env, self.wal, self._synced, self.errors.append, Meter(), lambda: self.is_disk_busy)
        real_sync = FaultyFile.sync

        def slow_sync(file: FaultyFile) -> None:
            self.now_s += self.sync_s + self.processor_s
            self.waited_s += self.processor_s
            real_sync(file)

        monkeypatch.setattr(FaultyFile, "sync", slow_sync)

    def _synced(self) -> None:
        self.synced += 1

    def monotonic(self) -> float:
        return self.now_s

    def wall_ms(self) -> int:
        return 0

    def cpu_wait_s(self) -> float:
        return self.waited_s

    def call_soon(self, callback: Callable[..., object], *args: Any) -> object:
        raise AssertionError("not used")

    def call_later(self, delay_s: float, callback: Callable[..., object], *args: Any) -> Any:
        raise AssertionError("not used")

    def run_in_thread(self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], None]) -> None:
        def both() -> None:
            try:
                result = work()
            except OSError as error:
                done(None, error)
            else:
                done(result, None)

        self.threads.append(both)

    def finish_thread(self) -> None:
        self.threads.pop(0)()

    def append(self) -> None:
        index = self.wal.last_index + 1
        self.wal.append(data(index), index, 1)

    def become_slow(self) -> None:
        """Run two very slow syncs. One is not enough, because it could have been waiting for a CPU."""
        self.sync_s = 2 * VERY_SLOW_S
        for _ in range(2):
            self.append()
            self.sync.run()


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> Bench:
    return Bench(monkeypatch)


def test_a_fast_disk_is_synced_inline(bench: Bench) -> None:
    for _ in range(3):
        bench.append()
        bench.sync.run()
        assert bench.wal.durable_index == bench.wal.last_index
    assert bench.threads == []


def test_no_sync_runs_on_the_loop_while_the_disk_has_other_work(bench: Bench) -> None:
    bench.is_disk_busy = True
    bench.append()
    bench.sync.run()
    assert bench.wal.durable_index == 0
    bench.finish_thread()
    bench.is_disk_busy = False
    bench.append()
    bench.sync.run()
    assert bench.wal.durable_index == 2


def test_a_new_segment_is_written_in_a_thread(bench: Bench) -> None:
    bench.append()
    bench.sync.run()
    bench.wal.append(bytes(SEGMENT_BYTES), 2, 1)
    bench.sync.run()
    assert len(bench.files.list_dir("/wal")) == 1
    bench.finish_thread()
    assert len(bench.files.list_dir("/wal")) == 2


def test_only_several_slow_syncs_in_a_short_time_lead_to_a_thread(bench: Bench) -> None:
    for _ in range(5):
        bench.sync_s = 2 * SLOW_S
        bench.append()
        bench.sync.run()
        bench.sync_s = 0.0
        for _ in range(SLOW_WEIGHT):
            bench.append()
            bench.sync.run()
    assert bench.threads == []
    bench.sync_s = 2 * SLOW_S
    for _ in range(SLOWNESS_MAX // SLOW_WEIGHT):
        bench.append()
        bench.sync.run()
    assert bench.threads == []
    bench.append()
    bench.sync.run()
    assert bench.sync.running


def test_nothing_to_sync_costs_nothing(bench: Bench) -> None:
    bench.append()
    bench.sync.run()
    count = bench.files.sync_count
    bench.sync.run()
    assert bench.files.sync_count == count


def test_after_a_very_slow_sync_the_next_goes_to_a_thread(bench: Bench) -> None:
    bench.become_slow()
    assert bench.threads == []
    bench.append()
    bench.sync.run()
    assert len(bench.threads) == 1
    assert bench.wal.durable_index == 2
    bench.finish_thread()
    assert not bench.sync.running
    assert bench.wal.durable_index == 3
    assert bench.synced == 1


def test_only_one_sync_runs_at_a_time_and_covers_only_earlier_entries(bench: Bench) -> None:
    bench.become_slow()
    bench.append()
    bench.sync.run()
    bench.append()
    bench.sync.run()
    assert len(bench.threads) == 1
    bench.finish_thread()
    assert bench.wal.durable_index == 3
    bench.sync.run()
    bench.finish_thread()
    assert bench.wal.durable_index == 4


def test_a_sync_that_waited_for_a_processor_does_not_mean_a_slow_disk(bench: Bench) -> None:
    bench.sync_s, bench.processor_s = SLOW_S / 2, 4 * VERY_SLOW_S
    for _ in range(3 * SLOWNESS_MAX):
        bench.append()
        bench.sync.run()
        assert bench.threads == []


def test_a_slow_disk_is_also_noticed_on_a_busy_machine(bench: Bench) -> None:
    bench.sync_s, bench.processor_s = 2 * SLOW_S, 4 * VERY_SLOW_S
    for _ in range(SLOWNESS_MAX // SLOW_WEIGHT + 1):
        bench.append()
        bench.sync.run()
    assert bench.sync.running


def test_syncs_return_to_the_loop_if_their_thread_waits_for_a_processor(bench: Bench) -> None:
    bench.become_slow()
    bench.sync_s, bench.processor_s = 0.0, 4 * VERY_SLOW_S
    for _ in range(SLOWNESS_MAX):
        bench.append()
        bench.sync.run()
        bench.finish_thread()
    bench.append()
    bench.sync.run()
    assert bench.threads == []


def test_fast_syncs_do_not_ask_for_the_processor_time(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bench, "cpu_wait_s", lambda: pytest.fail("cpu_wait_s() was called"))
    for _ in range(3):
        bench.append()
        bench.sync.run()


def test_the_time_that_a_thread_waited_for_a_processor_is_known() -> None:
    """Two processes share one CPU, so each waits about half of the time."""
    if not os.path.exists("/proc/thread-self/schedstat"):
        pytest.skip("requires Linux scheduler statistics")
    before = SystemClock.cpu_wait_s()
    mine = os.sched_getaffinity(0)
    rival = subprocess.Popen([sys.executable, "-c", "while True: pass"])
    try:
        one = {min(mine)}
        os.sched_setaffinity(0, one)
        os.sched_setaffinity(rival.pid, one)
        deadline = time.monotonic() + 60
        while SystemClock.cpu_wait_s() < before + 0.01 and time.monotonic() < deadline:
            pass
    finally:
        os.sched_setaffinity(0, mine)
        rival.kill()
        rival.wait()
    assert SystemClock.cpu_wait_s() >= before + 0.01


def test_a_disk_that_is_fast_again_is_synced_inline_again(bench: Bench) -> None:
    bench.become_slow()
    bench.sync_s = 0.0
    for _ in range(SLOWNESS_MAX):
        bench.append()
        bench.sync.run()
        bench.finish_thread()
    bench.append()
    bench.sync.run()
    assert bench.threads == []
    assert bench.wal.durable_index == bench.wal.last_index


def test_one_slow_sync_among_fast_ones_keeps_the_thread(bench: Bench) -> None:
    bench.become_slow()
    for round_number in range(SLOWNESS_MAX):
        bench.sync_s = 2 * SLOW_S if round_number == SLOWNESS_MAX - 1 else 0.0
        bench.append()
        bench.sync.run()
        bench.finish_thread()
    bench.append()
    bench.sync.run()
    assert bench.sync.running


def test_a_failure_inline_raises(bench: Bench) -> None:
    bench.append()
    bench.files.fail_sync()
    with pytest.raises(OSError):
        bench.sync.run()
    assert bench.wal.durable_index == 0


def test_a_failure_in_the_thread_is_reported_and_makes_nothing_durable(bench: Bench) -> None:
    bench.become_slow()
    bench.append()
    bench.sync.run()
    bench.files.fail_sync()
    bench.finish_thread()
    assert len(bench.errors) == 1
    assert bench.synced == 0
    assert bench.wal.durable_index == 2
    bench.append()
    with pytest.raises(OSError):
        bench.sync.run()


async def test_finish_waits_for_the_thread(bench: Bench) -> None:
    await bench.sync.finish()
    bench.become_slow()
    bench.append()
    bench.sync.run()
    waiting = asyncio.ensure_future(bench.sync.finish())
    asyncio.get_running_loop().call_soon(bench.finish_thread)
    await waiting
    assert bench.wal.durable_index == 3
