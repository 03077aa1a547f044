"""A large batch is written in several steps, but must appear atomic."""

from __future__ import annotations

from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random

import pytest

from kvstore.state.storage import storage as module
from kvstore.state.storage.storage import RocksStorage
from kvstore.work import SLICE_US, Slices

KEYS = [b"%03d" % number for number in range(300)]


def _assert_contents(storage: RocksStorage, expected: dict[bytes, bytes]) -> None:
    assert storage.get_many(KEYS) == [storage.get(key) for key in KEYS] == [expected.get(key) for key in KEYS]
    for begin, end in ((b"", b"\xff"), (b"050", b"170")):
        pairs = sorted(pair for pair in expected.items() if begin <= pair[0] < end)
        assert list(storage.scan(begin, end)) == pairs
        assert list(storage.scan(begin, end, reverse=True)) == pairs[::-1]


@pytest.mark.parametrize("seed", range(3))
def test_partial_batch_is_invisible_and_rolled_back_after_crash(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    for name, value in (("UNSTAGED_KEYS_MAX", 10), ("_STEP_KEYS", 40), ("_STEP_US_PER_KEY", SLICE_US)):
        monkeypatch.setattr(module, name, value)
    rng = Random(seed)
    state = dict[bytes, bytes]()
    crashed_path = str(tmp_path / "crashed")
    with closing(RocksStorage(str(tmp_path / "state"))) as storage:
        for iteration in range(3):
            before, batch = dict(state), storage.batch()
            for number, key in enumerate(rng.choices(KEYS, k=500)):
                if number == 250:
                    batch.delete_range(b"200", b"220")
                    state = {key: value for key, value in state.items() if not b"200" <= key < b"220"}
                elif rng.random() < 0.4 or (iteration == 1 and key < b"100"):
                    batch.delete(key)
                    state.pop(key, None)
                else:
                    batch.put(key, state.setdefault(key, b"%d" % iteration))
            slices = Slices()
            scans = []
            slices.start(partial(storage.stage_large_batch, batch, storage.get_many))
            while slices.is_paused:
                _assert_contents(storage, before)
                scan = storage.scan(b"", b"\xff")
                scans.append((next(scan, None), scan))
                if iteration == 2 and len(scans) == 3:
                    storage.checkpoint(crashed_path)
                slices.resume()
            storage.write(batch)
            _assert_contents(storage, state)
            assert len(scans) > 3
            assert all(dict([first, *rest] if first else []) == before for first, rest in scans)
        storage.checkpoint(complete_path := str(tmp_path / "whole"))
    for path, expected in ((crashed_path, before), (complete_path, state)):
        for read_only in (True, False, False):
            with closing(RocksStorage(path, read_only)) as storage:
                _assert_contents(storage, expected)
