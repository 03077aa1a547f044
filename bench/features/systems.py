"""Starts one side's system for a group of rows, and measures the rows on it."""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from bench.common.cluster import MeasuredCluster
from bench.common.processes import run_tool
from bench.common.results import BenchError
from bench.features.commands import Commands, EtcdCommands, OurCommands, SqliteCommands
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
_PEER_LIBRARIES = {
    Peer.ETCD: {Interface.ASYNCIO: "aetcd", Interface.BLOCKING: "python-etcd3"},
    Peer.SQLITE: {Interface.EMBEDDED_ASYNCIO: "sqlite3", Interface.EMBEDDED_BLOCKING: "sqlite3"},
    Peer.POSTGRES: {Interface.ASYNCIO: "asyncpg"},
}
_ETCD_STYLES = {style.etcd_library: style for style in STYLES}


class _System(NamedTuple):
    address: str
    pids: list[int]
    commands: Callable[[Setup, Path], Commands] | None
    check: Callable[[], None] = lambda: None  # raises an error if a server has exited or the leader has changed


def measure(rows: Sequence[Row], is_ours: bool, sizes: Sizes, scratch: Path | None) -> dict[str, float]:
    """Return the seconds of each row, by name. The rows have one group and one peer. Raises BenchError."""
    group, peer = rows[0].group, rows[0].peer
    seconds: dict[str, float] = {}
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=scratch) as name, ExitStack() as stack:
        directory = Path(name)
        system = _start(peer, is_ours, directory, stack)
        setup = Setup(address=system.address, pids=system.pids, group=group, sizes=sizes)
        for interface, library in (_OUR_LIBRARIES if is_ours else _PEER_LIBRARIES[peer]).items():
            if names := [row.name for row in rows if row.interface is interface]:
                seconds |= _call(library, setup, names)
        if command_rows := [row for row in rows if row.interface not in _OUR_LIBRARIES]:
            if peer is Peer.ETCD and not seconds:
                _call("connect" if is_ours else "aetcd", setup, [])  # only loads the records
            assert system.commands is not None
            commands = system.commands(setup, directory)
            seconds |= {row.name: row.workload(commands) for row in command_rows}
        system.check()
    return seconds


def _start(peer: Peer, is_ours: bool, directory: Path, stack: ExitStack) -> _System:
    """Start the servers, if there are any, and register their end with `stack`."""
    if peer is Peer.SQLITE:
        return _System(str(directory / "store"), [], partial(OurCommands, cluster=None) if is_ours else SqliteCommands)
    if is_ours:
        cluster = stack.enter_context(MeasuredCluster(directory))
        stack.callback(cluster.kill_all)  # faster than a clean stop
        pids = [node.pid for node in cluster.nodes.values()]
        return _System(cluster.url, pids, partial(OurCommands, cluster=cluster), cluster.check)
    if peer is Peer.POSTGRES:
        postgres = PostgresServer()
        stack.callback(postgres.stop)
        postgres.start(directory)
        return _System(str(directory), [], None, postgres.check)
    etcd = Etcd(LoadSettings(keys=0, warmup_s=0, window_s=0))
    stack.callback(etcd.stop)
    etcd.start(directory, f"--max-txn-ops={ETCD_OPERATIONS_MAX}")
    return _System(etcd.leader, list(etcd.pids.values()), partial(EtcdCommands, etcd=etcd), partial(etcd.check, 0, 0))


def _call(library: str, setup: Setup, names: Sequence[str]) -> dict[str, float]:
    paths = [ROOT]
    if style := _ETCD_STYLES.get(library):
        # Each of etcd's clients has its own environment, whose packages take precedence over ours.
        if not style.etcd_python.exists():
            raise BenchError(f"{library} is not installed. Run `make bench-deps`")
        paths += style.etcd_python.parents[1].glob("lib/python*/site-packages")
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, paths))}
    command = [sys.executable, "-m", "bench.features.caller", library, msgspec.json.encode(setup).decode(), *names]
    return msgspec.json.decode(run_tool(command, environment=environment, timeout_s=_TIMEOUT_S), type=dict[str, float])
