"""Deleted data must not slow down scans, and its disk space must be reclaimed.

Instead of timing scans, these tests use RocksDB's statistics to count the tombstones and old values skipped.
"""

from __future__ import annotations

import errno
import math
import os
import random
import re
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from kvstore.protocol.model import Compact, Delete, Put, Range
from kvstore.server.assembly import open_machine
from kvstore.state.deadlines import Deadlines
from kvstore.state.storage import gaps, storage, tombstones
from kvstore.state.storage.storage import RocksStorage
from kvstore.system import compactor
from kvstore.work import Slices
from tests.kvstore.state.node import StateNode
from tests.support.fakes.storage import MemoryStorage

pytestmark = pytest.mark.integration


@pytest.fixture
def count_skipped(monkeypatch: pytest.MonkeyPatch) -> Callable[[], int]:
    """Return a function that counts the entries skipped by all iterators since its previous call."""
    options = storage._options(storage._OPEN_FILES_MAX)
    before = 0
    options.enable_statistics()
    monkeypatch.setattr(storage, "_options", lambda _open_files_max: options)

    def since_last_call() -> int:
        nonlocal before
        (total,) = map(int, re.findall(r"rocksdb.number.iter.skip COUNT : (\d+)", options.get_statistics() or ""))
        count = total - before
        before = total
        return count

    return since_last_call


@pytest.fixture
def rocks(tmp_path: Path, count_skipped: Callable[[], int]) -> Iterator[RocksStorage]:
    with closing(RocksStorage(str(tmp_path / "state"))) as database:
        yield database


def write(rocks: RocksStorage, put: Iterable[bytes] = (), delete: Iterable[bytes] = ()) -> None:
    batch = rocks.batch()
    for key in put:
        batch.put(key, key)
    for key in delete:
        batch.delete(key)
    rocks.write(batch)


def put_and_delete(rocks: RocksStorage, keys: list[bytes]) -> None:
    write(rocks, put=keys)
    write(rocks, delete=keys)


def scan_keys(rocks: RocksStorage, prefix: bytes, reverse: bool = False) -> list[bytes]:
    return [key for key, _ in rocks.scan(prefix, prefix + b"\xff", reverse)]


def sst_bytes(directory: Path) -> float:
    try:
        return sum(file.stat().st_size for file in directory.glob("*.sst"))
    except FileNotFoundError:  # a compaction has just removed it
        return math.inf


def eventually(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 600  # compactions get only idle CPU time
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("order", ["ascending", "descending", "random"])
@pytest.mark.parametrize("location", ["memtable", "files"])
def test_scans_of_busy_queues_skip_known_tombstones(
    rocks: RocksStorage, count_skipped: Callable[[], int], location: str, order: str, reverse: bool
) -> None:
    rng = random.Random(1)
    queues = [b"a/", b"b/", b"c/"]

    def job(queue: bytes, number: int) -> bytes:
        position = {"ascending": number, "descending": 10**6 - number, "random": rng.randrange(10**12)}[order]
        return queue + b"%012d" % position

    put_and_delete(rocks, [job(queue, number) for number in range(1000) for queue in queues])
    if location == "files":
        rocks.flush()
    for queue in queues:
        assert scan_keys(rocks, queue, reverse) == []
    for number in range(500, 530):
        for queue in queues:
            jobs = [job(queue, 2 * number), job(queue, 2 * number + 1)]
            count_skipped()
            write(rocks, put=jobs)
            assert scan_keys(rocks, queue, reverse) == sorted(jobs, reverse=reverse)
            write(rocks, delete=jobs)
            assert scan_keys(rocks, queue, reverse) == []
            assert count_skipped() < 250


def test_reverse_scan_does_not_visit_tombstones_below_its_range(
    rocks: RocksStorage, count_skipped: Callable[[], int]
) -> None:
    put_and_delete(rocks, [b"a/%04d" % number for number in range(200)])
    write(rocks, put=[b"b/1", b"b/2", b"b/3"])
    count_skipped()
    assert scan_keys(rocks, b"b/", reverse=True) == [b"b/3", b"b/2", b"b/1"]
    assert scan_keys(rocks, b"a0", reverse=True) == []
    assert count_skipped() < 10


def test_gaps_are_tracked_on_replica_that_never_scans(rocks: RocksStorage, count_skipped: Callable[[], int]) -> None:
    jobs = [b"q/%05d" % number for number in range(3000)]
    write(rocks, put=jobs)
    for job in jobs[:-1]:
        write(rocks, delete=[job])
    count_skipped()
    assert scan_keys(rocks, b"q/") == jobs[-1:]
    assert count_skipped() < 1000


def test_gap_without_tombstones_is_dropped_as_it_fills(rocks: RocksStorage) -> None:
    """Otherwise every put of an ascending key would split the gap again."""
    put_and_delete(rocks, [b"q/%05d" % number for number in range(100)])
    assert scan_keys(rocks, b"q/") == []
    for number in range(100, 2000):
        write(rocks, put=[b"q/%05d" % number])
    assert rocks._splits <= storage._PROBE_INTERVAL + 1


@pytest.mark.parametrize("seed", range(3))
def test_gap_tracking_does_not_change_scan_results(
    rocks: RocksStorage, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Tiny limits exercise every code path, and some scans stay open across many writes."""
    rng = random.Random(seed)
    monkeypatch.setattr(storage, "_SCAN_SKIP_LIMIT", rng.choice([1, 3]))
    monkeypatch.setattr(storage, "_PROBE_INTERVAL", rng.choice([1, 5, 1000]))
    monkeypatch.setattr(storage, "_PROBE_SKIP_LIMIT", 4)
    monkeypatch.setattr(storage, "_LONG_RUN_KEYS", [1, 2, 5][seed % 3])
    monkeypatch.setattr(storage, "_MULTI_MARK_SKIP_LIMIT", 2)
    monkeypatch.setattr(tombstones, "MARK_EVERY", 4)
    monkeypatch.setattr(tombstones, "RECENT_MAX", [1000, 10, 1000][seed % 3])
    monkeypatch.setattr(gaps, "TRACKED_KEYS_MAX", [0, 1, 100][seed % 3])
    monkeypatch.setattr(gaps, "BYTES_MAX", [1500, 10**6, 1500][seed % 3])
    contents: dict[bytes, bytes] = {}
    scans: list[tuple[Iterator[tuple[bytes, bytes]], list[tuple[bytes, bytes]]]] = []

    def key() -> bytes:
        return bytes(rng.choices(b"\0\1\2\xfe", k=rng.randint(1, 4)))

    for step in range(500):
        batch = rocks.batch()
        for _ in range(rng.randrange(8)):
            kind, random_key = rng.random(), key()
            if kind < 0.3:
                contents[random_key] = b"%d" % step
                batch.put(random_key, contents[random_key])
            elif kind < 0.99:
                contents.pop(random_key, None)
                batch.delete(random_key)
            else:
                begin, end = sorted((random_key, key()))
                contents = {name: value for name, value in contents.items() if not begin <= name < end}
                batch.delete_range(begin, end)
        rocks.write(batch)
        if step % 200 == 199:
            rocks.flush()
        begin, end, reverse = rng.choice([b"", key()]), rng.choice([b"\xff", key()]), rng.random() < 0.5
        expected = sorted((pair for pair in contents.items() if begin <= pair[0] < end), reverse=reverse)
        scans.append((rocks.scan(begin, end, reverse), expected))
        for scan, rest in scans:
            count = rng.choice([1, 2, 100])
            assert list(islice(scan, count)) == rest[:count]
            del rest[:count]
        scans = [(scan, rest) for scan, rest in scans if rest or next(scan, None) is not None]
        assert all(rest for _, rest in scans)


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("writes", [False, True])
def test_first_scan_after_restart_skips_tombstones_incrementally(
    tmp_path: Path, count_skipped: Callable[[], int], monkeypatch: pytest.MonkeyPatch, reverse: bool, writes: bool
) -> None:
    """The scan must still return keys that are deleted while it is paused."""
    monkeypatch.setattr(tombstones, "MARK_EVERY", 64)
    monkeypatch.setattr(storage, "_MULTI_MARK_SKIP_LIMIT", 16)
    monkeypatch.setattr(storage, "_PROBE_SKIP_LIMIT", 64)
    monkeypatch.setattr(compactor, "CHECK_INTERVAL_S", 600)
    jobs = [b"q/%05d" % number for number in range(20_000)]
    remaining = jobs[6000:7000:400]
    with closing(RocksStorage(str(tmp_path))) as rocks:
        write(rocks, put=jobs)
        write(rocks, delete=set(jobs) - set(remaining))
        rocks.flush()
    with closing(RocksStorage(str(tmp_path))) as rocks:
        slices = Slices()
        steps = list[int]()
        keys = slices.start(lambda: scan_keys(rocks, b"q/", reverse))
        while slices.is_paused:
            if writes:
                write(rocks, put=[b"other"], delete=remaining[1:2] if len(steps) == 3 else [])
            steps.append(count_skipped())
            keys = slices.resume()
        assert keys == sorted(remaining, reverse=reverse)
        assert max(*steps, count_skipped()) < 4000


def test_checkpoint_restarts_if_compaction_removes_its_files(
    rocks: RocksStorage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(rocks, put=[b"a", b"b"])
    rocks.flush()
    write(rocks, put=[b"c"], delete=[b"b"])
    listdir = os.listdir

    def compact_first(path: str) -> list[str]:
        monkeypatch.setattr(os, "listdir", listdir)
        rocks._compactor._compact(b"", b"\xff")
        return listdir(path)

    monkeypatch.setattr(os, "listdir", compact_first)
    rocks.checkpoint(str(tmp_path / "copy"))
    with closing(RocksStorage(str(tmp_path / "copy"))) as copy:
        assert scan_keys(copy, b"") == [b"a", b"c"]


def test_checkpoint_falls_back_to_copying_without_hard_links(
    rocks: RocksStorage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_to_link(_old: str, _new: str) -> None:
        raise OSError(errno.EPERM, "no links")

    monkeypatch.setattr(os, "link", fail_to_link)
    write(rocks, put=[b"a"])
    rocks.checkpoint(str(tmp_path / "copy"))
    with closing(RocksStorage(str(tmp_path / "copy"))) as copy:
        assert scan_keys(copy, b"") == [b"a"]


def test_scan_of_damaged_file_raises_instead_of_ending_early(tmp_path: Path) -> None:
    with closing(RocksStorage(str(tmp_path))) as rocks:
        write(rocks, put=[b"%05d" % number for number in range(2000)])
        rocks.flush()
    with next(tmp_path.glob("*.sst")).open("r+b") as file:
        file.seek(10_000)
        file.write(b"damage")
    with closing(RocksStorage(str(tmp_path))) as rocks:
        for reverse in (False, True):
            with pytest.raises(storage.StorageFailed):
                scan_keys(rocks, b"", reverse)


@pytest.mark.parametrize("restarts", [False, True])
def test_tombstones_are_compacted_away(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, restarts: bool) -> None:
    monkeypatch.setattr(compactor, "CHECK_INTERVAL_S", 600 if restarts else 0.01)
    rocks = RocksStorage(str(tmp_path))
    put_and_delete(rocks, [b"%05d" % number for number in range(20_000)])
    rocks.flush()
    if restarts:
        rocks.close()
        monkeypatch.setattr(compactor, "CHECK_INTERVAL_S", 0.01)
        rocks = RocksStorage(str(tmp_path))
    with closing(rocks):
        eventually(lambda: sst_bytes(tmp_path) < 4096)  # only the tombstone marks remain


def test_disk_usage_shrinks_after_history_is_compacted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compactor, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(storage, "_WASTE_BYTES_MIN", 1024 * 1024)
    node = StateNode()
    with closing(open_machine(RocksStorage, str(tmp_path))) as node.machine:
        for number in range(8):
            node.execute(Put(b"large/%d" % number, os.urandom(512 * 1024)))
        node.execute(Put(b"stays", b"1"))
        node.machine.flush()
        node.execute(Delete(b"large/", end=b"large0"))
        node.execute(Compact(node.machine.revision))
        eventually(lambda: sst_bytes(tmp_path) < 100_000)
        assert node.keys() == [b"stays"]


@pytest.mark.parametrize("reverse", [False, True])
def test_range_at_recent_revision_does_not_read_all_history(monkeypatch: pytest.MonkeyPatch, reverse: bool) -> None:
    """Transactions and paginated scans rely on such reads."""
    node = StateNode()
    jobs = [b"q/%04d" % number for number in range(600)]
    node.apply(*[Put(job, b"old") for job in jobs])
    pending_jobs = jobs[::100]
    node.apply(*[Delete(job) for job in jobs if job not in pending_jobs], Put(pending_jobs[1], b"first"))
    node.apply(Put(pending_jobs[2], b"first"), Put(pending_jobs[2], b"second"))
    revision = node.machine.revision - 1
    expected = node.read(Range(b"q/", b"q0", revision=revision, reverse=reverse)).records
    assert [record.value for record in expected if record.value != b"old"] == [b"first"] * 2
    node.apply(Delete(pending_jobs[0]), Put(pending_jobs[3], b"new"), Put(jobs[350], b"new"), Delete(pending_jobs[-1]))
    scanned = []
    scan = MemoryStorage.scan

    def recording_scan(*arguments: Any, **options: Any) -> Iterator[tuple[bytes, bytes]]:
        for pair in scan(*arguments, **options):
            scanned.append(pair)
            yield pair

    monkeypatch.setattr(MemoryStorage, "scan", recording_scan)
    assert node.read(Range(b"q/", b"q0", revision=revision, reverse=reverse)).records == expected
    assert [record.key for record in expected] == sorted(pending_jobs, reverse=reverse)
    assert len(scanned) < 50


def test_stale_deadlines_are_purged_from_heap() -> None:
    deadlines = Deadlines({7: 2000}.get)
    deadlines.add(2000, 7)
    for stale_id in range(100, 10_000):
        deadlines.add(1000, stale_id)
    assert len(deadlines._heap) < 2000
    assert deadlines.due(2000) == 7


def test_repeated_compactions_trigger_flush() -> None:
    """Compactions write overlapping range tombstones, whose cost in RocksDB's memtable is quadratic."""
    node = StateNode()
    for _ in range(64):
        node.execute(Put(b"key", b"value"))
        node.execute(Compact(node.machine.revision))
    assert node.machine.flush_due()
