"""Kill the state machine's process at random points.

It must recover to an entry boundary, and replayed entries must produce the same results.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from random import Random
from threading import Timer

import pytest

from kvstore.server.assembly import open_machine
from kvstore.state.machine import DATA
from kvstore.state.storage.storage import RocksStorage
from tests.kvstore.state.storage.victim import generate_entry
from tests.support.fakes.storage import MemoryDisk
from tests.support.length import length

ROOT = Path(__file__).parents[4]
KILL_COUNT = length(short=4, long=10)
ENTRY_COUNT = 30_000  # more than the process can apply before it is killed
LIFETIME_MAX_S = 0.6


@pytest.mark.integration
def test_killed_process_recovers_to_entry_boundary(tmp_path: Path) -> None:
    seed = 20_261_122
    rng = Random(seed)
    path = str(tmp_path / "state")
    reference = open_machine(MemoryDisk().open, "witness")
    flushed_index = 0
    for _ in range(KILL_COUNT):
        victim = subprocess.Popen(
            [sys.executable, "-m", "tests.kvstore.state.storage.victim", path, str(seed), str(ENTRY_COUNT)],
            stdout=subprocess.PIPE,
            cwd=ROOT,
            text=True,
        )
        assert victim.stdout is not None
        recovered_index = int(victim.stdout.readline())
        assert recovered_index >= flushed_index, "a flushed entry is missing"
        killer = Timer(rng.uniform(0.01, LIFETIME_MAX_S), victim.kill)
        killer.start()
        output = [line.split() for line in victim.stdout]
        killer.cancel()
        victim.wait()
        victim.stdout.close()
        flushed_index = max([recovered_index, *(int(words[1]) for words in output if words[0] == "flushed")])

        machine = open_machine(RocksStorage, path)
        assert machine.applied_index >= flushed_index
        while reference.applied_index < machine.applied_index:
            index = reference.applied_index + 1
            reference.apply(index, 1, DATA, generate_entry(seed, index))
        assert reference.applied_index == machine.applied_index, "the applied index went backwards"
        assert machine.digest() == reference.digest()
        for index in range(machine.applied_index + 1, machine.applied_index + 21):
            payload = generate_entry(seed, index)
            assert machine.apply(index, 1, DATA, payload) == reference.apply(index, 1, DATA, payload)
        assert machine.digest() == reference.digest()
        flushed_index = machine.applied_index
        machine.close()
    assert flushed_index > 20 * KILL_COUNT, "no process lived long enough to apply anything"
