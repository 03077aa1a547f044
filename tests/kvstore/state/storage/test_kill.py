"""Kill the state machine's process at random points.

It must recover to an entry boundary, and replayed entries must produce the same results.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from random import Random
from threading import Timer

from kvstore.server.assembly import open_machine
from kvstore.state.machine import DATA
from kvstore.state.storage.storage import RocksStorage
from tests.kvstore.state.storage.victim import payload_of
from tests.support.fakes.storage import MemoryDisk
from tests.support.length import length

ROOT = Path(__file__).parents[4]
KILLS = length(short=4, long=10)
ENTRIES = 30_000  # more than the process can apply before it is killed
LIFE_MAX_S = 0.6


def test_the_state_after_a_kill_is_that_of_a_whole_entry(tmp_path: Path) -> None:
    seed = 20_261_122
    chance = Random(seed)
    path = str(tmp_path / "state")
    witness = open_machine(MemoryDisk().open, "witness")
    flushed = 0
    for _ in range(KILLS):
        victim = subprocess.Popen(
            [sys.executable, "-m", "tests.kvstore.state.storage.victim", path, str(seed), str(ENTRIES)],
            stdout=subprocess.PIPE,
            cwd=ROOT,
            text=True,
        )
        assert victim.stdout is not None
        found = int(victim.stdout.readline())
        assert found >= flushed, "a flushed entry is missing"
        killer = Timer(chance.uniform(0.01, LIFE_MAX_S), victim.kill)
        killer.start()
        said = [line.split() for line in victim.stdout]
        killer.cancel()
        victim.wait()
        victim.stdout.close()
        flushed = max([found, *(int(words[1]) for words in said if words[0] == "flushed")])

        machine = open_machine(RocksStorage, path)
        assert machine.applied_index >= flushed
        while witness.applied_index < machine.applied_index:
            index = witness.applied_index + 1
            witness.apply(index, 1, DATA, payload_of(seed, index))
        assert witness.applied_index == machine.applied_index, "the applied index went backwards"
        assert machine.digest() == witness.digest()
        for index in range(machine.applied_index + 1, machine.applied_index + 21):
            payload = payload_of(seed, index)
            assert machine.apply(index, 1, DATA, payload) == witness.apply(index, 1, DATA, payload)
        assert machine.digest() == witness.digest()
        flushed = machine.applied_index
        machine.close()
    assert flushed > 20 * KILLS, "no process lived long enough to apply anything"
