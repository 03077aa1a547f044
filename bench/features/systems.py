"""Starts one side's system for a group of rows, and measures the rows on it."""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

import msgspec

from bench.common.cluster import MeasuredCluster
from bench.common.processes import run_tool
from bench.common.results import BenchError
from bench.features.peers import ETCD_OPERATIONS_MAX
from bench.features.rows import Interface, Peer, Row
from bench.features.store import Setup, Sizes
from bench.peers.etcd import Etcd, LoadSettings
from bench.peers.postgres_server import PostgresServer
from bench.rig.environment import ROOT
from bench.store.clients import STYLES

_TIMEOUT_S = 600.0  # a caller normally takes seconds
_OUR_LIBRARIES = {
    Interface.ASYNCIO: "connect",
    Interface.BLOCKING: "connect_sync",
    Interface.EMBEDDED_ASYNCIO: "open_embedded",
    Interface.EMBEDDED_BLOCKING: "open_embedded_sync",
}
_ETCD_STYLES = {style.etcd_library: style for style in STYLES}


def measure(rows: Sequence[Row], is_ours: bool, sizes: Sizes, scratch: Path | None) -> Iterator[tuple[str, float]]:
    """Yield the name and seconds of each row. The rows have one group and one peer. Raises BenchError."""
    group, peer = rows[0].group, rows[0].peer
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=scratch) as name, ExitStack() as stack:
        directory = Path(name)
        address, pids = _start(peer, is_ours, directory, stack)
        setup = Setup(address=address, pids=pids, group=group, sizes=sizes)
        for interface in Interface:
            if names := [row.name for row in rows if row.interface is interface]:
                library = _OUR_LIBRARIES[interface] if is_ours else _peer_library(peer, interface)
                yield from _call(library, setup, names).items()


def _start(peer: Peer, is_ours: bool, directory: Path, stack: ExitStack) -> tuple[str, list[int]]:
    """Start the servers, if any, and return their address and process ids."""
    if peer is Peer.SQLITE:
        return str(directory / "store"), []
    if is_ours:
        cluster = stack.enter_context(MeasuredCluster(directory))
        stack.callback(cluster.kill_all)  # faster than a clean stop
        return cluster.url, [node.pid for node in cluster.nodes.values()]
    if peer is Peer.POSTGRES:
        postgres = PostgresServer()
        stack.callback(postgres.stop)
        postgres.start(directory)
        return str(directory), []
    etcd = Etcd(LoadSettings(keys=0, warmup_s=0, window_s=0))
    stack.callback(etcd.stop)
    etcd.start(directory, f"--max-txn-ops={ETCD_OPERATIONS_MAX}")
    return etcd.leader, list(etcd.pids.values())


def _peer_library(peer: Peer, interface: Interface) -> str:
    if peer is Peer.ETCD:
        return "python-etcd3" if interface is Interface.BLOCKING else "aetcd"
    return "sqlite3" if peer is Peer.SQLITE else "asyncpg"


def _call(library: str, setup: Setup, names: Sequence[str]) -> dict[str, float]:
    paths = [ROOT]
    if style := _ETCD_STYLES.get(library):
        # Each of etcd's clients has its own environment, whose packages take precedence over ours.
        if not style.etcd_python.exists():
            raise BenchError(f"{library} is not installed. Run `make bench-deps`")
        paths += style.etcd_python.parents[1].glob("lib/python*/site-packages")
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, paths)), "KVSTORE_CLUSTER_FILE": "none"}
    command = [sys.executable, "-m", "bench.features.caller", library, msgspec.json.encode(setup).decode(), *names]
    return msgspec.json.decode(run_tool(command, environment=environment, timeout_s=_TIMEOUT_S), type=dict[str, float])
