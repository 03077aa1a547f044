"""The `FaultyFiles` and `PowerLossFiles` fakes, on which the log's tests rely."""

from __future__ import annotations

import errno
import os
import random
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.raft.log.wal import Wal
from kvstore.system.env import Files, SystemFiles
from tests.support.fakes.files import FaultyFiles, Stopped, keep_everything, keep_prefix, keep_random
from tests.support.fakes.power_loss import PowerLossFiles

# --- behaviour shared by all implementations --------------------------------------------------------------------------


@pytest.fixture(params=["system", "faulty", "power-loss", "power-loss without sync"])
def files_and_root(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[Files, str]:
    root = f"{tmp_path}/root"
    files: dict[str, Files] = {
        "system": SystemFiles(),
        "faulty": FaultyFiles(),
        "power-loss": PowerLossFiles(),
        "power-loss without sync": PowerLossFiles(sync_does_nothing=True),
    }
    files[request.param].make_dirs(root)
    return files[request.param], root


def test_reads_return_written_data(files_and_root: tuple[Files, str]) -> None:
    files, root = files_and_root
    file = files.open(f"{root}/a", create=True)
    file.write_at(0, [b"hello ", bytearray(b"wor"), memoryview(b"ld")])
    assert (file.size(), file.read_at(6, 100), files.read(f"{root}/a")) == (11, b"world", b"hello world")
    file.sync()
    file.write_at(15, [b"!"])
    assert file.read_at(0, 100) == b"hello world\0\0\0\0!"
    file.truncate(5)
    file.allocate(8)
    file.allocate(3)
    assert files.read(f"{root}/a") == b"hello\0\0\0"
    file.sync()
    file.write_at(0, [b"j"])
    file.close()
    assert files.size(f"{root}/a") == 8
    reopened = files.open(f"{root}/a")
    assert reopened.read_at(0, 5) == b"jello"
    reopened.close()


def test_directory_operations(files_and_root: tuple[Files, str]) -> None:
    files, root = files_and_root
    files.make_dirs(f"{root}/sub/deep")
    assert files.is_dir(f"{root}/sub/deep")
    assert not files.is_dir(f"{root}/none")
    for name in ("b", "a", "sub/c"):
        files.open(f"{root}/{name}", create=True).close()
    with pytest.raises(FileExistsError):
        files.open(f"{root}/a", create=True)
    with pytest.raises(FileNotFoundError):
        files.open(f"{root}/none")
    with pytest.raises(FileNotFoundError):
        files.open(f"{root}/none/a", create=True)
    with pytest.raises(FileNotFoundError):
        files.read(f"{root}/none")
    with pytest.raises(FileNotFoundError):
        files.rename(f"{root}/none", f"{root}/a")
    with pytest.raises(FileNotFoundError):
        files.remove(f"{root}/none")
    assert files.list_dir(root) == ["a", "b", "sub"]
    assert files.list_dir(f"{root}/none") == []
    files.sync_dir(root)
    files.rename(f"{root}/a", f"{root}/sub/a")
    files.sync_dir(f"{root}/sub")
    files.replace(f"{root}/b", b"new")
    files.replace(f"{root}/b", b"newer")
    assert files.read(f"{root}/b") == b"newer"
    assert files.list_dir(root) == ["b", "sub"]
    assert files.list_dir(f"{root}/sub") == ["a", "c", "deep"]
    files.remove(f"{root}/sub/c")
    assert not files.exists(f"{root}/sub/c")
    files.open(f"{root}/sub/c", create=True).close()
    assert files.exists(f"{root}/sub/c")
    files.sync_dir(f"{root}/sub")
    files.remove_tree(f"{root}/sub")
    files.remove_tree(f"{root}/sub")
    assert not files.exists(f"{root}/sub")
    assert files.list_dir(root) == ["b"]


def test_rename_replaces_existing_file(files_and_root: tuple[Files, str]) -> None:
    files, root = files_and_root
    for name in ("old", "new"):
        file = files.open(f"{root}/{name}", create=True)
        file.write_at(0, [name.encode()])
        file.sync()
        file.close()
    files.sync_dir(root)
    open_file = files.open(f"{root}/old")
    files.rename(f"{root}/new", f"{root}/old")
    files.sync_dir(root)
    assert files.read(f"{root}/old") == b"new"
    assert files.list_dir(root) == ["old"]
    open_file.close()


def test_lock_is_exclusive(files_and_root: tuple[Files, str]) -> None:
    files, root = files_and_root
    release = files.lock(f"{root}/lock")
    assert release is not None
    assert files.lock(f"{root}/lock") is None
    release()
    assert files.lock(f"{root}/lock") is not None


def test_log_works_on_each_file_layer(files_and_root: tuple[Files, str]) -> None:
    files, root = files_and_root
    for round_ in range(3):
        wal = Wal.open(files, f"{root}/wal", node_id="n", segment_bytes=500)
        assert wal.last_index == round_ * 20
        for index in range(wal.last_index + 1, wal.last_index + 21):
            wal.append(b"x" * 30, index, 1)
            wal.sync()
        wal.drop_before(wal.last_index - 3, 0)
        wal.close()
    assert len(files.list_dir(f"{root}/wal")) < 5


# --- FaultyFiles ------------------------------------------------------------------------------------------------------


def write_old_then_new(files: FaultyFiles, *, sync: bool) -> None:
    files.make_dirs("d")
    file = files.open("d/a", create=True)
    file.write_at(0, [b"old" * 600])
    file.sync()
    files.sync_dir("d")
    file.write_at(0, [b"new" * 600])
    if sync:
        file.sync()


def test_power_loss_loses_unsynced_data() -> None:
    for sync in (False, True):
        files = FaultyFiles()
        write_old_then_new(files, sync=sync)
        files.crash()
        assert files.read("d/a") == (b"new" if sync else b"old") * 600
    files = FaultyFiles()
    write_old_then_new(files, sync=False)
    files.crash(keep_everything)
    assert files.read("d/a") == b"new" * 600


def test_power_loss_may_tear_write_at_any_byte() -> None:
    for size in range(1801):
        files = FaultyFiles()
        write_old_then_new(files, sync=False)
        files.crash(keep_prefix(size))
        assert files.read("d/a") == (b"new" * 600)[:size] + (b"old" * 600)[size:]


def test_power_loss_may_keep_any_sectors() -> None:
    seen = set()
    for seed in range(100):
        files = FaultyFiles()
        write_old_then_new(files, sync=False)
        files.crash(keep_random(random.Random(seed)))
        data = files.read("d/a")
        seen.add(
            tuple(
                data[offset : offset + 512] == (b"new" * 600)[offset : offset + 512] for offset in range(0, 1800, 512)
            )
        )
    assert len(seen) == 16


def test_power_loss_discards_unsynced_directory_changes() -> None:
    files = FaultyFiles()
    write_old_then_new(files, sync=True)
    files.rename("d/a", "d/b")
    file = files.open("d/c", create=True)
    file.write_at(0, [b"synced"])
    file.sync()  # syncs the contents, but not the directory entry
    files.crash()
    assert files.list_dir("d") == ["a"]
    files.rename("d/a", "d/b")
    files.sync_dir("d")
    files.remove("d/b")
    files.crash()
    assert files.read("d/b") == b"new" * 600


def test_directory_entries_persist_in_creation_order() -> None:
    seen = set()
    for seed in range(50):
        files = FaultyFiles(random.Random(seed))
        files.make_dirs("d")
        for name in "abc":
            files.open(f"d/{name}", create=True)
        files.crash(keep_random(files.rng))
        seen.add("".join(files.list_dir("d")))
    assert seen == {"", "a", "ab", "abc"}


def test_truncation_is_undone_by_power_loss() -> None:
    files = FaultyFiles()
    write_old_then_new(files, sync=True)
    file = files.open("d/a")
    file.truncate(100)
    file.allocate(4000)
    assert files.read("d/a") == (b"new" * 600)[:100] + bytes(3900)
    files.crash()
    assert files.read("d/a") == b"new" * 600


def test_kill_closes_open_files() -> None:
    files = FaultyFiles()
    files.make_dirs("d")
    file = files.open("d/a", create=True)
    files.kill()
    assert files.exists("d/a")
    with pytest.raises(OSError, match="file used after") as caught:
        file.write_at(0, [b"x"])
    assert caught.value.errno == errno.EBADF


def test_failed_sync_marks_unwritten_pages_clean() -> None:
    outcomes = set()
    for seed in range(20):
        files = FaultyFiles(random.Random(seed))
        write_old_then_new(files, sync=False)
        files.fail_sync()
        file = files.open("d/a")
        with pytest.raises(OSError, match="Input/output error"):
            file.sync()
        assert file.read_at(0, 2000) == b"new" * 600  # in the page cache
        file.sync()  # succeeds, because the pages are now marked clean, as on Linux
        if seed % 2:
            file.write_at(0, [b"new" * 600])
            file.sync()
        files.crash(keep_everything)
        data = files.read("d/a")
        outcomes.add((seed % 2, data == b"new" * 600))
    assert outcomes >= {(0, False), (1, True)}
    assert (1, False) not in outcomes


def test_full_disk_causes_partial_write() -> None:
    files = FaultyFiles(capacity_bytes=1000)
    files.make_dirs("d")
    file = files.open("d/a", create=True)
    file.allocate(900)
    with pytest.raises(OSError, match="No space left") as caught:
        file.allocate(1001)
    assert caught.value.errno == errno.ENOSPC
    file.write_at(0, [b"x" * 900])  # within the allocated space
    with pytest.raises(OSError, match="No space left"):
        file.write_at(800, [b"y" * 300])
    assert files.read("d/a") == b"x" * 800 + b"y" * 200
    assert files.free_bytes == 0
    files.remove("d/a")
    assert files.free_bytes == 1000


def test_fake_disk_can_stop_at_any_operation() -> None:
    files = FaultyFiles()
    files.stop_after = 2
    files.make_dirs("d")
    file = files.open("d/a", create=True)
    file.write_at(0, [b"x"])
    for _ in range(2):
        with pytest.raises(Stopped):
            file.sync()
    files.crash()
    assert files.stop_after is None


# --- PowerLossFiles: another process sees the directory as a SIGKILL would leave it -----------------------------------


def test_nothing_is_on_disk_before_sync(tmp_path: Path) -> None:
    files = PowerLossFiles()
    disk = SystemFiles()
    root = str(tmp_path)
    file = files.open(f"{root}/a", create=True)
    file.allocate(1000)
    file.write_at(0, [b"one"])
    file.sync()
    assert disk.list_dir(root) == []  # the directory entry is not synced yet
    file.write_at(0, [b"two"])
    files.sync_dir(root)
    assert disk.read(f"{root}/a") == b"one" + bytes(997)
    file.sync()
    assert disk.read(f"{root}/a") == b"two" + bytes(997)
    file.truncate(10)
    files.rename(f"{root}/a", f"{root}/b")
    assert disk.list_dir(root) == ["a"]
    file.sync()
    assert disk.read(f"{root}/a") == b"two" + bytes(7)
    files.sync_dir(root)
    assert disk.list_dir(root) == ["b"]
    files.remove(f"{root}/b")
    assert (files.list_dir(root), disk.list_dir(root)) == ([], ["b"])
    files.sync_dir(root)
    assert disk.list_dir(root) == []
    files.replace(f"{root}/c", b"three")
    assert disk.read(f"{root}/c") == b"three"


def test_without_sync_nothing_ever_reaches_disk(tmp_path: Path) -> None:
    files = PowerLossFiles(sync_does_nothing=True)
    disk = SystemFiles()
    root = str(tmp_path)
    files.replace(f"{root}/a", b"one")
    file = files.open(f"{root}/b", create=True)
    file.write_at(0, [b"two"])
    file.sync()
    files.sync_dir(root)
    assert files.list_dir(root) == ["a", "b"]
    assert files.read(f"{root}/a") == b"one"
    assert disk.list_dir(root) == []


# Appends and syncs entries one at a time, printing the index of each once it is durable.
WRITER_SCRIPT = """
import sys
from kvstore.raft.log.wal import Wal
from tests.support.fakes.power_loss import PowerLossFiles

wal = Wal.open(PowerLossFiles(sync_does_nothing=sys.argv[2] == "control"), sys.argv[1], node_id="n", segment_bytes=3000)
print("opened", wal.last_index, flush=True)
for index in range(wal.last_index + 1, 1_000_000):
    wal.append(b"%d" % index * 20, index, 1)
    wal.sync()
    print(index, flush=True)
    wal.set_term(index, "never synced")
"""


def run_and_kill_writer(directory: str, mode: str, count: int) -> int:
    """Start the writer, and kill it after `count` acknowledgements. Return the last acknowledged entry."""
    with subprocess.Popen(
        [sys.executable, "-c", WRITER_SCRIPT, directory, mode],
        stdout=subprocess.PIPE,
        text=True,
        cwd=Path(__file__).parents[4],
    ) as writer:
        assert writer.stdout is not None
        assert writer.stdout.readline().startswith("opened")
        last = [writer.stdout.readline() for _ in range(count)][-1]
        os.kill(writer.pid, signal.SIGKILL)
        rest = writer.stdout.read().splitlines(keepends=True)
    return int([line for line in [last, *rest] if line.endswith("\n")][-1])


def test_killed_process_loses_exactly_its_unsynced_data(tmp_path: Path) -> None:
    directory = f"{tmp_path}/wal"
    for count in (40, 65):
        acked_index = run_and_kill_writer(directory, "power-loss", count)
        wal = Wal.open(SystemFiles(), directory, node_id="n", segment_bytes=3000)
        assert wal.last_index - acked_index in (0, 1)  # it may have been killed between the sync and the print
        assert wal.entries[-1][0] == b"%d" % wal.last_index * 20
        wal.close()


def test_acknowledged_entries_are_lost_if_syncs_are_disabled(tmp_path: Path) -> None:
    directory = f"{tmp_path}/wal"
    assert run_and_kill_writer(directory, "control", 40) >= 40
    assert Wal.open(SystemFiles(), directory, node_id="n", segment_bytes=3000).last_index == 0
