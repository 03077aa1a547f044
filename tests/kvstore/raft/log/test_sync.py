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

from kvstore.raft.log.sync import SLOW_SYNC_S, SLOW_WEIGHT, SLOWNESS_MAX, VERY_SLOW_SYNC_S, LogSync
from kvstore.raft.log.wal import Wal
from kvstore.system.env import Environment, SystemClock
from kvstore.system.timing.meters import Meter
from tests.kvstore.raft.fixtures import SEGMENT_BYTES, data
from tests.support.fakes.files import FaultyFile, FaultyFiles
from tests.support.fakes.network import FakeNetwork, VirtualTime


class Harness:
    """A log whose syncs spend `sync_s` on the disk and `cpu_delay_s` waiting for a CPU.

    Work submitted to a thread runs only when the test calls `finish_thread`.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_s = 10.0
        self.sync_s = 0.0
        self.cpu_delay_s = self.waited_s = 0.0
        self.files = FaultyFiles()
        self.thread_jobs: list[Callable[[], None]] = []
        self.synced_count = 0
        self.is_disk_busy = False
        self.errors: list[BaseException] = []
        network = FakeNetwork(VirtualTime())
        self.wal = Wal.open(self.files, "/wal", node_id="1", segment_bytes=SEGMENT_BYTES)
        self.env = Environment(self, random.Random(1), self, network.host("a"), self.files)
        self.sync = LogSync(self.env, self.wal, self._on_synced, self.errors.append, Meter(), lambda: self.is_disk_busy)
        real_sync = FaultyFile.sync

        def slow_sync(file: FaultyFile) -> None:
            self.now_s += self.sync_s + self.cpu_delay_s
            self.waited_s += self.cpu_delay_s
            real_sync(file)

        monkeypatch.setattr(FaultyFile, "sync", slow_sync)

    def _on_synced(self) -> None:
        self.synced_count += 1

    def monotonic(self) -> float:
        return self.now_s

    def wall_ms(self) -> int:
        return 0

    def cpu_wait_s(self) -> float:
        return self.waited_s

    def call_soon(self, callback: Callable[..., object], *args: Any) -> object:
        raise AssertionError("unexpected call to call_soon()")

    def call_later(self, delay_s: float, callback: Callable[..., object], *args: Any) -> Any:
        raise AssertionError("unexpected call to call_later()")

    def run_in_thread(self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], None]) -> None:
        def run_and_report() -> None:
            try:
                result = work()
            except OSError as error:
                done(None, error)
            else:
                done(result, None)

        self.thread_jobs.append(run_and_report)

    def finish_thread(self) -> None:
        self.thread_jobs.pop(0)()

    def append(self) -> None:
        index = self.wal.last_index + 1
        self.wal.append(data(index), index, 1)

    def append_and_sync(self) -> None:
        self.append()
        self.sync.run()

    def become_slow(self) -> None:
        """Run two very slow syncs, which moves syncing to a thread. A single one might be due to CPU contention."""
        self.sync_s = 2 * VERY_SLOW_SYNC_S
        for _ in range(2):
            self.append_and_sync()


@pytest.fixture
def harness(monkeypatch: pytest.MonkeyPatch) -> Harness:
    return Harness(monkeypatch)


def test_fast_disk_is_synced_inline(harness: Harness) -> None:
    for _ in range(3):
        harness.append_and_sync()
        assert harness.wal.durable_index == harness.wal.last_index
    assert harness.thread_jobs == []


def test_sync_uses_thread_while_disk_is_busy(harness: Harness) -> None:
    harness.is_disk_busy = True
    harness.append_and_sync()
    assert harness.wal.durable_index == 0
    harness.finish_thread()
    harness.is_disk_busy = False
    harness.append_and_sync()
    assert harness.wal.durable_index == 2


def test_new_segment_is_written_in_thread(harness: Harness) -> None:
    harness.append_and_sync()
    harness.wal.append(bytes(SEGMENT_BYTES), 2, 1)
    harness.sync.run()
    assert len(harness.files.list_dir("/wal")) == 1
    harness.finish_thread()
    assert len(harness.files.list_dir("/wal")) == 2


def test_sync_moves_to_thread_only_if_slow_syncs_are_frequent(harness: Harness) -> None:
    for _ in range(5):
        harness.sync_s = VERY_SLOW_SYNC_S / 2
        harness.append_and_sync()
        harness.sync_s = 0.0
        for _ in range(SLOW_WEIGHT):
            harness.append_and_sync()
    assert harness.thread_jobs == []
    harness.sync_s = VERY_SLOW_SYNC_S / 2
    for _ in range(SLOWNESS_MAX // SLOW_WEIGHT):
        harness.append_and_sync()
    assert harness.thread_jobs == []
    harness.append_and_sync()
    assert harness.sync.running


@pytest.mark.parametrize(
    ("durations_ms", "uses_thread"),
    [
        pytest.param([2], True, id="cloud disk"),
        pytest.param([1, 4], True, id="uneven cloud disk"),
        pytest.param([0.5] * 7 + [3] * 3, False, id="fast disk on a busy machine"),
    ],
)
def test_average_duration_decides_on_thread(harness: Harness, durations_ms: list[float], uses_thread: bool) -> None:
    for duration_ms in durations_ms * 100:
        harness.sync_s = duration_ms / 1000
        harness.append_and_sync()
    assert harness.sync.running == uses_thread


def test_gil_wait_of_embedded_store_is_not_mistaken_for_slow_disk(harness: Harness) -> None:
    harness.env.gil_wait_s = 0.005
    harness.sync_s = 0.004
    for _ in range(3 * SLOWNESS_MAX):
        harness.append_and_sync()
    assert harness.thread_jobs == []


def test_cpu_wait_just_before_a_sync_does_not_hide_slow_disk(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    harness.become_slow()
    monkeypatch.setattr(harness, "cpu_wait_s", iter([0.0, 1.0]).__next__)
    harness.append_and_sync()
    harness.finish_thread()
    harness.append_and_sync()
    assert harness.sync.running


def test_sync_is_skipped_if_nothing_changed(harness: Harness) -> None:
    harness.append_and_sync()
    count = harness.files.sync_count
    harness.sync.run()
    assert harness.files.sync_count == count


def test_sync_moves_to_thread_after_two_very_slow_syncs(harness: Harness) -> None:
    harness.become_slow()
    assert harness.thread_jobs == []
    harness.append_and_sync()
    assert len(harness.thread_jobs) == 1
    assert harness.wal.durable_index == 2
    harness.finish_thread()
    assert not harness.sync.running
    assert harness.wal.durable_index == 3
    assert harness.synced_count == 1


def test_only_one_sync_runs_at_a_time_and_covers_only_earlier_entries(harness: Harness) -> None:
    harness.become_slow()
    harness.append_and_sync()
    harness.append_and_sync()
    assert len(harness.thread_jobs) == 1
    harness.finish_thread()
    assert harness.wal.durable_index == 3
    harness.sync.run()
    harness.finish_thread()
    assert harness.wal.durable_index == 4


def test_cpu_wait_is_not_mistaken_for_slow_disk(harness: Harness) -> None:
    harness.sync_s, harness.cpu_delay_s = SLOW_SYNC_S / 2, 4 * VERY_SLOW_SYNC_S
    for _ in range(3 * SLOWNESS_MAX):
        harness.append_and_sync()
        assert harness.thread_jobs == []


def test_slow_disk_is_detected_despite_cpu_contention(harness: Harness) -> None:
    harness.sync_s, harness.cpu_delay_s = VERY_SLOW_SYNC_S / 2, 4 * VERY_SLOW_SYNC_S
    for _ in range(SLOWNESS_MAX // SLOW_WEIGHT + 1):
        harness.append_and_sync()
    assert harness.sync.running


def test_cpu_wait_does_not_keep_syncs_in_thread(harness: Harness) -> None:
    harness.become_slow()
    harness.sync_s, harness.cpu_delay_s = 0.0, 4 * VERY_SLOW_SYNC_S
    for _ in range(SLOWNESS_MAX):
        harness.append_and_sync()
        harness.finish_thread()
    harness.append_and_sync()
    assert harness.thread_jobs == []


def test_fast_syncs_do_not_read_cpu_wait_time(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(harness, "cpu_wait_s", lambda: pytest.fail("unexpected call to cpu_wait_s()"))
    for _ in range(3):
        harness.append_and_sync()


@pytest.mark.integration
def test_system_clock_reports_cpu_wait_time() -> None:
    """Two processes share one CPU, so each waits about half of the time."""
    if not os.path.exists("/proc/thread-self/schedstat"):
        pytest.skip("requires Linux scheduler statistics")
    before = SystemClock.cpu_wait_s()
    original_cpus = os.sched_getaffinity(0)
    cpu_hog = subprocess.Popen([sys.executable, "-c", "while True: pass"])
    try:
        single_cpu = {min(original_cpus)}
        os.sched_setaffinity(0, single_cpu)
        os.sched_setaffinity(cpu_hog.pid, single_cpu)
        deadline = time.monotonic() + 60
        while SystemClock.cpu_wait_s() < before + 0.01 and time.monotonic() < deadline:
            pass
    finally:
        os.sched_setaffinity(0, original_cpus)
        cpu_hog.kill()
        cpu_hog.wait()
    assert SystemClock.cpu_wait_s() >= before + 0.01


def test_sync_returns_to_loop_when_disk_recovers(harness: Harness) -> None:
    harness.become_slow()
    harness.sync_s = 0.0
    for _ in range(SLOWNESS_MAX):
        harness.append_and_sync()
        harness.finish_thread()
    harness.append_and_sync()
    assert harness.thread_jobs == []
    assert harness.wal.durable_index == harness.wal.last_index


def test_occasional_slow_sync_keeps_syncs_in_thread(harness: Harness) -> None:
    harness.become_slow()
    for round_number in range(SLOWNESS_MAX):
        harness.sync_s = VERY_SLOW_SYNC_S / 2 if round_number == SLOWNESS_MAX - 1 else 0.0
        harness.append_and_sync()
        harness.finish_thread()
    harness.append_and_sync()
    assert harness.sync.running


def test_inline_sync_failure_raises(harness: Harness) -> None:
    harness.append()
    harness.files.fail_sync()
    with pytest.raises(OSError):
        harness.sync.run()
    assert harness.wal.durable_index == 0


def test_threaded_sync_failure_is_reported_and_keeps_durable_index(harness: Harness) -> None:
    harness.become_slow()
    harness.append_and_sync()
    harness.files.fail_sync()
    harness.finish_thread()
    assert len(harness.errors) == 1
    assert harness.synced_count == 0
    assert harness.wal.durable_index == 2
    harness.append()
    with pytest.raises(OSError):
        harness.sync.run()


async def test_finish_waits_for_thread(harness: Harness) -> None:
    await harness.sync.finish()
    harness.become_slow()
    harness.append_and_sync()
    waiting = asyncio.ensure_future(harness.sync.finish())
    asyncio.get_running_loop().call_soon(harness.finish_thread)
    await waiting
    assert harness.wal.durable_index == 3
