"""Runs rows through one Python library, in a process of its own, and prints their seconds as JSON.

python -m bench.features.caller LIBRARY SETUP ROW...
"""

from __future__ import annotations

import sys
from collections.abc import Sequence

import msgspec

from bench.features import ours, peers, workloads
from bench.features.rows import ROWS
from bench.features.store import Setup, Store

_ADAPTERS: dict[str, type[Store]] = {
    "connect": ours.Client,
    "connect_sync": ours.BlockingClient,
    "open_embedded": ours.Embedded,
    "open_embedded_sync": ours.BlockingEmbedded,
    "aetcd": peers.Aetcd,
    "python-etcd3": peers.PythonEtcd3,
    "sqlite3": peers.Sqlite,
    "asyncpg": peers.PostgresQueue,
}


async def _measure(store: Store, names: Sequence[str]) -> dict[str, float]:
    await store.open()
    try:
        await workloads.load(store)
        return {name: await ROWS[name].workload(store) for name in names}
    finally:
        await store.close()


def main() -> None:
    library, setup, *names = sys.argv[1:]
    store = _ADAPTERS[library](msgspec.json.decode(setup, type=Setup))
    print(msgspec.json.encode(store.mode.run(_measure(store, names))).decode())


if __name__ == "__main__":
    main()
