"""The subprocess for `test_kill.py`: prints its applied index, then applies entries until it is killed.

Usage: python -m tests.kvstore.state.storage.victim PATH SEED ENTRIES
"""

from __future__ import annotations

import sys
import zlib
from random import Random
from threading import Thread
from typing import Any

from kvstore.protocol.model import Add, Delete, OpenSession, Put, Range, Txn
from kvstore.server.assembly import open_machine
from kvstore.state.machine import DATA
from kvstore.state.storage.storage import RocksStorage
from tests.kvstore.state.model import Call, encode_entry

SESSION_COUNT = 8
_FIRST_ENTRY = encode_entry(1000, [OpenSession()] * SESSION_COUNT)  # session ids are derived from its checksum


def generate_entry(seed: int, index: int) -> bytes:
    """Return a pseudorandom entry that depends only on `seed` and `index`."""
    rng = Random(seed << 32 | index)
    if index == 1:
        return _FIRST_ENTRY
    calls: list[Any] = []
    for _ in range(rng.randrange(1, 40)):
        key = b"key/%d" % rng.randrange(200)
        request: Any = rng.choice(
            [
                Put(key, rng.randbytes(rng.randrange(300))),
                Put(key, b"%d" % rng.randrange(1000), prev=True),
                Delete(key, end=key + b"5"),
                Txn(success=(Add(b"stock", rng.choice([-1, 5]), min=0), Put(key, rng.randbytes(50)))),
                Range(b"key/1", b"key/2", limit=5),
            ]
        )
        # Sequence numbers sometimes repeat, and stay ahead of the acknowledged ones.
        seq = index * 20 + rng.randrange(30)
        calls.append(
            Call(
                request,
                1 << 16 | (zlib.crc32(_FIRST_ENTRY) + rng.randrange(SESSION_COUNT)) % (1 << 16),
                seq,
                max(1, index * 20 - 40),
            )
        )
    return encode_entry(1000 + index, calls)


def main() -> None:
    path = sys.argv[1]
    seed = int(sys.argv[2])
    entry_count = int(sys.argv[3])
    machine = open_machine(RocksStorage, path)
    print(machine.applied_index, flush=True)
    flush_thread = Thread(target=lambda: None)
    flush_thread.start()
    for index in range(machine.applied_index + 1, entry_count + 1):
        machine.apply(index, 1, DATA, generate_entry(seed, index))
        if index % 7 == 0 and not flush_thread.is_alive():
            flush_thread = Thread(target=lambda: print(f"flushed {machine.flush()}", flush=True))
            flush_thread.start()
    flush_thread.join()
    print("done", flush=True)


if __name__ == "__main__":
    main()
