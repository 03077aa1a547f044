"""Check the RocksDB, in-memory and simulated file storages against a dict.

A RocksDB crash is simulated by opening a copy of its live directory, which is what a killed process leaves behind. The
file storage also loses power, sometimes during a flush or a checkpoint.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

from kvstore.protocol.errors import StartupError
from kvstore.state.storage.storage import RocksStorage
from tests.campaigns.simulation.cluster.storage import FileStorage
from tests.support.fakes.files import FaultyFiles, Stopped, keep_random
from tests.support.fakes.storage import MemoryDisk

pytestmark = pytest.mark.integration

keys = st.binary(min_size=1, max_size=3).map(lambda key: bytes(byte & 0x83 for byte in key))
values = st.binary(max_size=3)
steps = st.lists(
    st.tuples(st.just("put"), keys, values)
    | st.tuples(st.just("delete"), keys)
    | st.tuples(st.just("delete_range"), keys, keys),
    max_size=6,
)
END = b"\xff\xff\xff\xff"


def copy_live_directory(directory: str, path: str) -> None:
    """Copy a RocksDB directory, retrying if a background compaction changes its files meanwhile."""
    while True:
        names = sorted(os.listdir(directory))
        try:
            shutil.copytree(directory, path)
        except shutil.Error:
            assert sorted(os.listdir(directory)) != names  # a concurrent change is the only expected cause
        else:
            if sorted(os.listdir(directory)) == names:
                return
        shutil.rmtree(path)


class StorageMachine(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.directory = Path(tempfile.mkdtemp(prefix="kvstore-storage-"))
        self.disk = MemoryDisk()
        self.path_count = 0
        self.path = self.new_path()
        self.rocks = RocksStorage(self.path)
        self.memory = self.disk.open(self.path)
        self.files = FaultyFiles()
        self.file_storage = FileStorage(self.files, self.path)
        self.expected: dict[bytes, bytes] = {}
        self.flushed: dict[bytes, bytes] = {}

    @property
    def storages(self) -> list[Any]:
        return [self.rocks, self.memory, self.file_storage]

    @property
    def openers(self) -> list[Any]:
        return [RocksStorage, self.disk.open, FileStorage.opener(self.files)]

    def new_path(self) -> str:
        self.path_count += 1
        return str(self.directory / f"storage-{self.path_count}")

    @rule(steps=steps)
    def write(self, steps: list[Any]) -> None:
        for storage in self.storages:
            batch: Any = storage.batch()
            for name, *arguments in steps:
                if name != "delete_range" or arguments[0] <= arguments[1]:
                    getattr(batch, name)(*arguments)
            storage.write(batch)
        for name, *arguments in steps:
            if name == "put":
                self.expected[arguments[0]] = arguments[1]
            elif name == "delete":
                self.expected.pop(arguments[0], None)
            else:
                for key in [key for key in self.expected if arguments[0] <= key < arguments[1]]:
                    del self.expected[key]

    @rule(begin=keys | st.just(b""), end=keys | st.just(END), reverse=st.booleans())
    def scan(self, begin: bytes, end: bytes, reverse: bool) -> None:
        expected = sorted((pair for pair in self.expected.items() if begin <= pair[0] < end), reverse=reverse)
        for storage in self.storages:
            assert list(storage.scan(begin, end, reverse)) == expected

    @rule(steps=steps, reverse=st.booleans())
    def scan_ignores_later_writes(self, steps: list[Any], reverse: bool) -> None:
        before = sorted(self.expected.items(), reverse=reverse)
        scans = [storage.scan(b"", END, reverse) for storage in self.storages]
        first_pairs = [next(scan, None) for scan in scans]
        self.write(steps)
        for first, scan in zip(first_pairs, scans, strict=True):
            assert ([] if first is None else [first, *scan]) == before

    @rule()
    def flush(self) -> None:
        for storage in self.storages:
            storage.flush()
        self.flushed = dict(self.expected)

    @rule(power_loss=st.booleans())
    def crash(self, power_loss: bool) -> None:
        if power_loss:
            self.files.crash(keep_random(self.files.rng))
        else:
            self.files.kill()
        self.recover_all()

    @rule(operations=st.integers(0, 8), flushes=st.booleans())
    def crash_during_flush_or_checkpoint(self, operations: int, flushes: bool) -> None:
        """An interrupted flush is atomic, and an interrupted checkpoint has no effect."""
        self.files.stop_after = self.files.operation_count + operations
        work = self.files.begin_deferred()
        try:
            if flushes:
                self.file_storage.flush()
            else:
                self.file_storage.checkpoint(self.new_path())
        except Stopped:
            pass
        finally:
            self.files.end_deferred(work)
        self.files.crash(keep_random(self.files.rng))
        self.file_storage = FileStorage(self.files, self.path)
        recovered = dict(self.file_storage.scan(b"", END))
        assert recovered == self.flushed or (flushes and recovered == self.expected)
        self.file_storage.close()
        if recovered == self.expected:
            self.rocks.flush()
            self.flushed = recovered
        self.recover_all()

    def recover_all(self) -> None:
        path = self.new_path()
        copy_live_directory(self.path, path)
        self.rocks.close()
        self.rocks = RocksStorage(path)
        self.disk.crash()
        self.memory = self.disk.open(self.path)
        self.disk.add_copy(path, dict(self.flushed))
        self.memory.close()
        self.memory = self.disk.open(path)
        self.files.rename(self.path, path)
        self.files.sync_dir(str(self.directory))
        self.file_storage = FileStorage(self.files, path)
        self.path, self.expected = path, dict(self.flushed)

    @rule()
    def switch_to_checkpoint(self) -> None:
        path = self.new_path()
        for storage in self.storages:
            storage.checkpoint(path)
            storage.close()
        for open_storage in self.openers:
            storage = open_storage(path, True)
            assert dict(storage.scan(b"", END)) == self.expected
            storage.close()
        self.rocks, self.memory, self.file_storage = [open_storage(path) for open_storage in self.openers]
        self.path, self.flushed = path, dict(self.expected)

    @rule()
    def second_open_fails(self) -> None:
        for open_storage in self.openers:
            with pytest.raises(StartupError) as caught:
                open_storage(self.path)
            assert caught.value.code == "data_dir_in_use"

    @rule()
    def opening_missing_directory_fails(self) -> None:
        for open_storage in self.openers:
            with pytest.raises(StartupError) as caught:
                open_storage(str(self.directory / "nowhere"), True)
            assert caught.value.code == "state_damaged"

    @invariant()
    def gets_match_model(self) -> None:
        for key in (b"\x00", b"\x01\x80", b"\x83", *self.expected):
            assert [storage.get(key) for storage in self.storages] == [self.expected.get(key)] * 3

    @rule(keys=st.lists(keys, max_size=80))
    def get_many(self, keys: list[bytes]) -> None:
        expected = [self.expected.get(key) for key in keys]
        assert [storage.get_many(keys) for storage in self.storages] == [expected] * 3

    def teardown(self) -> None:
        for storage in self.storages:
            storage.close()
        shutil.rmtree(self.directory)


def test_all_storages_behave_like_dict() -> None:
    run_state_machine_as_test(
        StorageMachine,
        settings=settings(
            max_examples=12, stateful_step_count=25, deadline=None, suppress_health_check=list(HealthCheck)
        ),
    )
