"""Applies a log on two replicas that differ in everything that must not matter.

The *leader* never restarts, uses its cache of proposed entries, and serves reads while entries are paused. Its *twin*
is reopened before every entry, retains history differently, and runs in a process with other interpreter settings.
Running this module starts the twin.
"""

from __future__ import annotations

import decimal
import os
import pickle
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from kvstore.protocol import codec
from kvstore.protocol.model import Range
from kvstore.server.assembly import open_machine
from kvstore.state.machine import DATA, Machine
from kvstore.state.mvcc import Overlay, Retention
from kvstore.work import Slices
from tests.support.fakes.storage import MemoryDisk

# Low enough for short logs to reach them.
LIMITS = {
    "work.WORK_US_MAX": 900,
    "work._CHECK_INTERVAL_US": 1,
    "work._SORT_RUN_ITEMS": 4,
    "work.SLICE_US": 100,
    "protocol.model.LEASE_KEYS_MAX": 6,
    "protocol.model.LEASE_BYTES_MAX": 1400,
    "protocol.model.SCANNED_MAX": 64,
    "protocol.model.REPLACED_MAX": 12,
    "state.budget._CHEAP_REQUEST_US_MAX": 60,
    "state.deadlines._PURGE_MARGIN": 1,
    "state.leases.LEASES_MAX": 12,
    "state.leases.EXPIRED_PER_ENTRY_MAX": 2,
    "state.applier.EXPIRED_PER_ENTRY_MAX": 2,
    "state.mvcc.CACHE_GENERATION_BYTES": 2000,
    "state.mvcc._STEPS_BEFORE_SEEK": 2,
    "state.sessions.SESSIONS_MAX": 16,
    "state.sessions.ALL_RESPONSES_BYTES_MAX": 4000,
    "state.sessions.EXPIRED_PER_ENTRY_MAX": 1,
    "state.sessions._DIRTY_ENTRIES_MAX": 3,
    "state.sessions._SNAPSHOTS_PER_ENTRY_MAX": 1,
    "state.sessions._TRIM_INTERVAL_ENTRIES": 4,
    # With so few bits, the ids within an entry often wrap around.
    "state.applier.POSITION_BITS": 3,
    "state.sessions.POSITION_BITS": 3,
    "redis.storage.table.SMALL_MEMBERS_MAX": 4,
    "redis.storage.table.EAGER_DELETE_MAX": 1,
    "redis.storage.counts.BUCKET_SIZE": 2,
    "redis.storage.stream_blocks.ENTRIES_MAX": 2,
}
REQUESTS_PER_ENTRY_MAX = 1 << LIMITS["state.applier.POSITION_BITS"]

Outcome = dict[str, Any]
"""Everything about an applied entry that must be the same on all replicas."""
Twin = Callable[[list[bytes]], list[Outcome]]
"""Applies the payloads of a log to an empty state."""


@contextmanager
def low_limits() -> Iterator[None]:
    with ExitStack() as stack:
        for name, limit in LIMITS.items():
            stack.enter_context(patch(f"kvstore.{name}", limit))
        yield


def apply_as_leader(machine: Machine, payload: bytes) -> Outcome:
    entry = codec.decode_batch(payload)
    allowed_by = [
        None
        if machine.reader.authorize_write(item.request, item.credential_id)
        else machine.access.rights(item.credential_id)
        for item in entry.items
    ]
    machine.proposed[0] = payload, (entry, allowed_by)

    def serve() -> None:
        machine.lease_expiry_due(entry.log_time_ms + 30_000)
        machine.expiry_due(entry.log_time_ms + 30_000)
        machine.reader.prefetch([item.request for item in entry.items])
        machine.reader.read(Range(b"", b"", limit=2, revision=machine.compacted_revision + 1))

    serve()
    return _apply(machine, payload, serve)


def _apply_as_twin(log: list[bytes]) -> list[Outcome]:
    disk = MemoryDisk()
    outcomes = []
    for payload in log:
        machine = open_machine(disk.open, "state", Retention(batches=16), scrub_ms=10_000)
        outcomes.append(_apply(machine, payload, lambda: None))
        machine.close()
    return outcomes


def _apply(machine: Machine, payload: bytes, on_pause: Callable[[], None]) -> Outcome:
    views = []

    def record_view(*args: Any, **options: Any) -> Overlay:
        views.append(Overlay(*args, **options))
        return views[-1]

    slices = Slices()
    with patch("kvstore.state.applier.Overlay", record_view):
        responses = slices.start(lambda: machine.apply(machine.applied_index + 1, 1, DATA, payload))
        while slices.is_paused:
            on_pause()
            responses = slices.resume()
    (view,) = views
    return {
        "responses": responses,
        "counted work": view.budget.work.done_us,
        "changed records": [(key, change.record) for key, change in view.changes.items()],
        "changed leases": list(view.leases.changed),
        "digest": machine.digest(),
    }


@contextmanager
def start_twin() -> Iterator[Twin]:
    """Start the twin's process. Set `TWIN_PYTHON` to run it with another interpreter or other library versions."""
    python = os.environ.get("TWIN_PYTHON", sys.executable)
    hash_seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"
    with subprocess.Popen(
        [python, "-O", "-X", "int_max_str_digits=640", "-m", __name__],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=Path(__file__).parents[3],
        env=os.environ | {"PYTHONHASHSEED": hash_seed},
    ) as process:

        def apply(log: list[bytes]) -> list[Outcome]:
            pickle.dump(log, process.stdin)
            process.stdin.flush()
            return pickle.load(process.stdout)

        yield apply


def main() -> None:
    sys.setrecursionlimit(200)
    decimal.DefaultContext.rounding = decimal.ROUND_UP
    with low_limits():
        while sys.stdin.buffer.peek():
            pickle.dump(_apply_as_twin(pickle.load(sys.stdin.buffer)), sys.stdout.buffer)
            sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
