"""The `CURRENT` pointer to the active state: durability, damage and cleanup of old states."""

from __future__ import annotations

from contextlib import suppress

import pytest

from kvstore.protocol.errors import StartupError
from kvstore.raft.snapshot.state_directory import StateDirectory
from tests.support.fakes.files import FaultyFiles, Stopped


def write_state(files: FaultyFiles, path: str, content: bytes) -> None:
    files.make_dirs(path)
    file = files.open(f"{path}/data", create=True)
    file.write_at(0, [content])
    file.sync()
    file.close()
    files.sync_dir(path)


def create_directory() -> tuple[FaultyFiles, StateDirectory]:
    files = FaultyFiles()
    files.make_dirs("data")
    return files, StateDirectory(files, "data/state")


def test_first_use_makes_pointer_durable() -> None:
    files, directory = create_directory()
    assert directory.current() == "data/state/state-0"
    files.crash()
    assert StateDirectory(files, "data/state").current() == "data/state/state-0"


def test_switch_is_atomic_and_durable() -> None:
    steps = 1
    while True:
        files, directory = create_directory()
        write_state(files, directory.current(), b"old")
        files.sync_dir("data/state")
        new = directory.new_state()
        write_state(files, new, b"new")
        files.stop_after = files.operation_count + steps - 1
        try:
            directory.switch(new)
        except Stopped:
            is_done = False
        else:
            is_done = True
        files.crash()
        reopened = StateDirectory(files, "data/state")
        current = reopened.current()
        assert current in (new, "data/state/state-0")
        assert current == new or not is_done
        assert files.read(f"{current}/data") == (b"new" if current == new else b"old")
        reopened.sweep()
        assert files.list_dir("data/state") == ["CURRENT", current.rpartition("/")[2]]
        if is_done:
            return
        steps += 1


def test_pointer_read_at_startup_survives_power_loss() -> None:
    """A process dies between renaming the pointer and syncing it. The next process reads the new pointer and bases its
    log on that state. Then the power fails."""
    for steps in range(12):
        files, directory = create_directory()
        write_state(files, directory.current(), b"old")
        new = directory.new_state()
        write_state(files, new, b"new")
        files.stop_after = files.operation_count + steps
        with suppress(Stopped):
            directory.switch(new)
        files.kill()
        state_at_startup = StateDirectory(files, "data/state").current()
        files.crash()
        assert StateDirectory(files, "data/state").current() == state_at_startup, f"stopped after {steps} operations"


def test_new_state_path_differs_from_current() -> None:
    _, directory = create_directory()
    assert directory.new_state() == "data/state/state-1"
    assert directory.current() == "data/state/state-0"


def test_paths_are_unique_and_kept_while_in_use() -> None:
    files, directory = create_directory()
    write_state(files, directory.current(), b"")
    paths = [directory.new_state(), directory.new_checkpoint(), directory.new_state()]
    assert len(set(paths)) == 3
    for path in paths:
        write_state(files, path, b"")
    assert directory.leftovers() == []
    directory.release(paths[1])
    assert directory.leftovers() == [paths[1]]
    directory.switch(paths[2])
    assert set(directory.leftovers()) == {paths[1], "data/state/state-0"}
    directory.remove_leftovers(directory.leftovers())
    assert files.list_dir("data/state") == sorted(["CURRENT", *(path.rpartition("/")[2] for path in paths[::2])])
    assert StateDirectory(files, "data/state").new_state() not in paths


def test_sweep_removes_all_but_current_state() -> None:
    files, directory = create_directory()
    write_state(files, directory.current(), b"kept")
    for path in (directory.new_state(), directory.new_checkpoint()):
        write_state(files, path, b"left")
    files.open("data/state/CURRENT.tmp", create=True).close()
    reopened = StateDirectory(files, "data/state")
    reopened.sweep()
    assert files.list_dir("data/state") == ["CURRENT", "state-0"]
    assert files.read("data/state/state-0/data") == b"kept"


def test_damaged_pointer_is_rejected_and_nothing_is_removed() -> None:
    files, directory = create_directory()
    write_state(files, directory.current(), b"kept")
    good = files.read("data/state/CURRENT")
    for offset in range(len(good)):
        bad = bytearray(good)
        bad[offset] ^= 1
        files.replace("data/state/CURRENT", bytes(bad))
        with pytest.raises(StartupError) as caught:
            StateDirectory(files, "data/state").sweep()
        assert caught.value.code == "state_damaged"
    assert files.read("data/state/state-0/data") == b"kept"


def test_missing_state_is_not_replaced_by_empty_one() -> None:
    files, directory = create_directory()
    write_state(files, directory.current(), b"")
    write_state(files, directory.new_state(), b"")
    files.remove_tree("data/state/state-0")
    with pytest.raises(StartupError, match="state-0, but the directory only contains"):
        StateDirectory(files, "data/state").sweep()
    assert files.is_dir("data/state/state-1")


def test_missing_pointer_is_not_recreated_if_later_state_exists() -> None:
    files, directory = create_directory()
    write_state(files, directory.current(), b"")
    new = directory.new_state()
    write_state(files, new, b"")
    directory.switch(new)
    directory.sweep()
    files.remove("data/state/CURRENT")
    for method in (StateDirectory.current, StateDirectory.existing_path):
        with pytest.raises(StartupError, match="state-0, but the directory only contains"):
            method(StateDirectory(files, "data/state"))
    assert files.list_dir("data/state") == ["state-1"]


def test_reading_current_state_creates_nothing() -> None:
    files = FaultyFiles()
    assert StateDirectory(files, "data/state").existing_path() == ""
    assert not files.exists("data/state")
    directory = StateDirectory(files, "data/state")
    path = directory.current()
    assert directory.existing_path() == ""
    assert files.list_dir("data/state") == ["CURRENT"]
    write_state(files, path, b"")
    assert directory.existing_path() == path


def test_failed_switch_keeps_both_states() -> None:
    files, directory = create_directory()
    write_state(files, directory.current(), b"old")
    new = directory.new_state()
    write_state(files, new, b"new")
    files.fail_sync()
    with pytest.raises(OSError, match="Errno 5"):
        directory.switch(new)
    directory.release(new)
    assert directory.leftovers() in ([], ["data/state/CURRENT.tmp"])
