"""Detecting transient resource exhaustion, and recovering from it automatically."""

from __future__ import annotations

import asyncio
import errno
import threading
from typing import Any

import pytest

from kvstore.protocol.errors import InternalError, KvError, StartupError
from kvstore.raft.log import wal
from kvstore.raft.log.storage_failure import HEADROOM_BYTES, SPARE_DESCRIPTORS, StorageFailure, check_headroom
from kvstore.raft.log.wal import Wal
from kvstore.server.identity import read_meta
from kvstore.server.recovery import BACKOFF_RESET_S, PROBE_INTERVAL_MAX_S, PROBE_INTERVAL_MIN_S, Recovery
from kvstore.system.env import LoopScheduler
from kvstore.system.shortage import errno_from_message, exhausted_resource
from tests.kvstore.raft.cluster import Cluster
from tests.kvstore.raft.fixtures import LogRecorder
from tests.kvstore.server.fakes import World, virtual_environment
from tests.support.fakes.files import FaultyFiles
from tests.support.fakes.network import run


@pytest.mark.parametrize(
    "error",
    [
        *(OSError(number, "") for number in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)),
        *(OSError(number, "") for number in (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EAGAIN)),
        MemoryError(),
        RuntimeError("can't start new thread"),
    ],
)
def test_resource_exhaustion_is_transient(error: Exception) -> None:
    assert exhausted_resource(error)
    failure = StorageFailure(error)
    assert failure.missing_resource
    assert failure.code == "storage_failed"
    assert "will resume automatically" in failure.message


@pytest.mark.parametrize("error", [OSError(errno.EIO, ""), OSError(errno.EROFS, ""), RuntimeError("a bug"), OSError()])
def test_other_failures_require_restart(error: Exception) -> None:
    assert not exhausted_resource(error)
    assert not StorageFailure(error).missing_resource
    assert "restart the node" in StorageFailure(error).message


def test_errno_is_parsed_from_rocksdb_message() -> None:
    prefix = "IO error: While open a file for appending: /data/state/state-0/000012.sst"
    assert errno_from_message(f"{prefix}: Too many open files") == errno.EMFILE
    assert errno_from_message(f"{prefix}: No space left on device") == errno.ENOSPC
    assert errno_from_message(f"{prefix}: Input/output error") == errno.EIO


async def test_startup_fails_if_threads_cannot_be_started(monkeypatch: pytest.MonkeyPatch) -> None:
    """Threads are started up front, so that a running node cannot hit the thread limit."""
    start = threading.Thread.start
    remaining = [2]

    def limited_start(thread: threading.Thread) -> None:
        remaining[0] -= 1
        if remaining[0] < 0:
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", limited_start)
    with pytest.raises(StartupError, match="cannot start the 4 threads"):
        LoopScheduler(asyncio.get_running_loop())
    assert remaining == [-1]


class CountingFiles(FaultyFiles):
    """A fake file system with a limit on open descriptors."""

    descriptors_max = 1000
    open_count = 0

    def open(self, path: str, create: bool = False) -> Any:
        if self.open_count >= self.descriptors_max:
            raise OSError(errno.EMFILE, "Too many open files", path)
        file = super().open(path, create)
        self.open_count += 1
        close = file.close

        class CountedFile:
            def __getattr__(self, name: str) -> Any:
                return getattr(file, name)

            def close(_self) -> None:  # noqa: N805
                self.open_count -= 1
                close()

        return CountedFile()


def test_check_headroom_requires_spare_resources_and_cleans_up() -> None:
    files = CountingFiles()
    files.make_dirs("/data/state")
    check_headroom(files, "/data")
    for capacity_bytes, descriptors_max, expected_errno in (
        (HEADROOM_BYTES - 1, 1000, errno.ENOSPC),
        (None, SPARE_DESCRIPTORS, errno.EMFILE),
    ):
        files.capacity_bytes = capacity_bytes
        files.descriptors_max = descriptors_max
        with pytest.raises(OSError) as caught:
            check_headroom(files, "/data")
        assert caught.value.errno == expected_errno
        assert files.open_count == 0
        assert files.list_dir("/data/state") == []


def test_free_space_is_required_only_after_full_disk() -> None:
    """A node that failed for another reason was already working with the current free space."""
    files = CountingFiles(capacity_bytes=1)
    files.make_dirs("/data/state")
    check_headroom(files, "/data", StorageFailure(OSError(errno.EMFILE, "")).required_bytes)
    with pytest.raises(OSError, match="No space"):
        check_headroom(files, "/data", StorageFailure(OSError(errno.ENOSPC, "")).required_bytes)


@pytest.mark.parametrize("error", [OSError(errno.EMFILE, "Too many open files"), MemoryError()])
def test_resource_exhaustion_is_not_reported_as_log_damage(error: Exception, monkeypatch: pytest.MonkeyPatch) -> None:
    files = CountingFiles()
    Wal.open(files, "/data/wal", node_id="a").close()

    def fail(*_: object) -> None:
        raise error

    for name in ("read", "sync_dir"):
        with monkeypatch.context() as patched:
            patched.setattr(files, name, fail)
            with pytest.raises(type(error)):
                Wal.open(files, "/data/wal", node_id="a")
        assert files.open_count == 0
    Wal.open(files, "/data/wal", node_id="a").close()


def test_resource_exhaustion_is_not_reported_as_meta_damage(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    files = CountingFiles()
    monkeypatch.setattr(files, "read", fail)
    with pytest.raises(StartupError, match="free some file descriptors") as caught:
        read_meta(files, "/data")
    assert caught.value.code == "startup_failed"


@pytest.mark.parametrize("record", range(1, 4))
def test_log_is_readable_after_memory_error_during_append(record: int, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster("a")
    [node] = cluster.start("a")
    cluster.commit("before")
    encode = wal.encode_record_header
    remaining = [record]

    def failing_encode(*arguments: Any) -> bytes:
        remaining[0] -= 1
        if remaining[0] == 0:
            raise MemoryError
        return encode(*arguments)

    with monkeypatch.context() as patched:
        patched.setattr(wal, "encode_record_header", failing_encode)
        for number in range(record):
            cluster.propose(node, number)
        cluster.until(lambda: node.failure is not None)
    run(node.stop())
    cluster.start("a")
    cluster.commit("after")
    payloads = cluster.machine("a").payloads
    assert (payloads[0], payloads[-1]) == (b"before", b"after")


class Setup:
    """A `Recovery` whose callbacks raise `probe_error` and `reopen_error`, if set."""

    def __init__(self) -> None:
        self.world = World()
        self.probe_error: Exception | None = None
        self.reopen_error: Exception | None = None
        self.probe_count = self.reopen_count = 0
        self.fatal_errors: list[KvError] = []
        env = virtual_environment(self.world)
        self.recovery = Recovery(env, LogRecorder(), self._probe, self._reopen, self.fatal_errors.append)

    def _probe(self) -> None:
        self.probe_count += 1
        if self.probe_error is not None:
            raise self.probe_error

    async def _reopen(self) -> None:
        if self.reopen_error is not None:
            raise self.reopen_error
        self.reopen_count += 1

    async def advance(self, seconds: float) -> None:
        self.world.advance(seconds)
        for _ in range(3):  # let the reopen task run
            await asyncio.sleep(0)


DISK_FULL = OSError(errno.ENOSPC, "No space left on device")


async def test_recovery_waits_for_resources_then_reopens_once() -> None:
    setup = Setup()
    setup.probe_error = DISK_FULL
    setup.recovery.start()
    for _ in range(10):
        await setup.advance(PROBE_INTERVAL_MIN_S)
    assert (setup.probe_count, setup.reopen_count) == (10, 0)
    setup.probe_error = None
    await setup.advance(PROBE_INTERVAL_MIN_S)
    await setup.advance(100 * PROBE_INTERVAL_MIN_S)
    assert (setup.probe_count, setup.reopen_count) == (11, 1)


async def test_repeated_failures_back_off() -> None:
    setup = Setup()
    waits = []
    for _ in range(5):
        setup.recovery.start()
        before = setup.reopen_count
        started_at = setup.world.now_s
        while setup.reopen_count == before:
            await setup.advance(0.5)
        waits.append(setup.world.now_s - started_at)
    assert waits == [
        PROBE_INTERVAL_MIN_S,
        2 * PROBE_INTERVAL_MIN_S,
        PROBE_INTERVAL_MAX_S,
        PROBE_INTERVAL_MAX_S,
        PROBE_INTERVAL_MAX_S,
    ]
    await setup.advance(BACKOFF_RESET_S)
    setup.recovery.start()
    await setup.advance(PROBE_INTERVAL_MIN_S)
    assert setup.reopen_count == 6


@pytest.mark.parametrize(
    "error",
    [
        DISK_FULL,
        OSError(errno.EIO, "Input/output error"),
        StartupError("taken", code="address_in_use"),
        StartupError("cannot listen for peers on n1:1: no such name"),
    ],
)
async def test_transient_error_during_reopen_is_retried(error: Exception) -> None:
    setup = Setup()
    setup.reopen_error = error
    setup.recovery.start()
    await setup.advance(PROBE_INTERVAL_MIN_S)
    assert (setup.probe_count, setup.reopen_count, setup.fatal_errors) == (1, 0, [])
    setup.reopen_error = None
    await setup.advance(PROBE_INTERVAL_MIN_S)
    assert (setup.probe_count, setup.reopen_count, setup.fatal_errors) == (2, 1, [])


@pytest.mark.parametrize(
    ("error", "expected_type"),
    [
        (StartupError("the log is damaged", code="wal_damaged"), StartupError),
        (OSError(errno.EACCES, "Permission denied"), StartupError),
        (ValueError("a bug"), InternalError),
    ],
)
async def test_permanent_failure_is_reported_and_not_retried(error: Exception, expected_type: type[KvError]) -> None:
    setup = Setup()
    setup.reopen_error = error
    setup.recovery.start()
    await setup.advance(PROBE_INTERVAL_MIN_S)
    await setup.advance(100 * PROBE_INTERVAL_MIN_S)
    assert setup.probe_count == 1
    assert [type(fatal) for fatal in setup.fatal_errors] == [expected_type]


@pytest.mark.parametrize("steps", [[], [PROBE_INTERVAL_MIN_S]])
async def test_stop_cancels_recovery(steps: list[float]) -> None:
    setup = Setup()
    setup.probe_error = DISK_FULL
    setup.recovery.start()
    for step in steps:
        await setup.advance(step)
    await setup.recovery.stop()
    setup.probe_error = None
    await setup.advance(100 * PROBE_INTERVAL_MIN_S)
    assert setup.reopen_count == 0


async def test_stop_waits_for_reopen_in_progress() -> None:
    setup = Setup()
    opened = asyncio.Event()

    async def slow_reopen() -> None:
        await opened.wait()
        setup.reopen_count += 1

    setup.recovery._reopen = slow_reopen
    setup.recovery.start()
    await setup.advance(PROBE_INTERVAL_MIN_S)
    stop_task = asyncio.ensure_future(setup.recovery.stop())
    await asyncio.sleep(0)
    assert not stop_task.done()
    opened.set()
    await stop_task
    assert setup.reopen_count == 1
