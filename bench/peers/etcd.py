"""A local three-node etcd cluster that syncs every write.

The generator loads the leader over gRPC, etcd's fastest interface, with the same keys and values as for kvstore.
"""

from __future__ import annotations

import asyncio
import os
import re
import sys
from collections.abc import Iterable
from functools import cache
from itertools import islice
from pathlib import Path

import msgspec
import uvloop
from msgspec import Struct, field

from bench.common.processes import require, run_tool
from bench.common.results import BenchError, Measurement
from bench.rig.cluster import free_ports
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process, wait_until
from bench.store import etcd_grpc, load, workloads
from bench.store.load import Load, Point
from bench.store.workloads import Kind

SYSTEM = "etcd (3 nodes, gRPC)"
NODES = 3
KINDS = (Kind.PUT, Kind.GET, Kind.GET_DURING_PUTS)
# The largest recommended quota. By default etcd never compacts its history, which also saves it work.
_QUOTA_BYTES = 8 << 30
# The number of concurrent transactions in `fill`, and etcd's limit on operations per transaction.
_FILL_CONCURRENCY = 32
_PUTS_PER_TXN = 128
_FILL_TIMEOUT_S = 60.0
_FAIR_VERSION_MIN = (3, 5)  # 3.4 reads much more slowly


@cache
def installed_version() -> str:
    """Return a string such as "etcd 3.5.30", and warn once if that is outdated. Raises BenchError without etcd."""
    output = run_tool([require("etcd", "etcd"), "--version"], timeout_s=PATIENCE_S)
    version = output.splitlines()[0].replace(" Version:", "")
    if warning := version_warning(version):
        print(f"warning: {warning}", file=sys.stderr)
    return version


def version_warning(version: str) -> str:
    """Return a warning if a comparison with this version would be unfair to etcd, or else an empty string."""
    if tuple(map(int, re.findall(r"\d+", version))) >= _FAIR_VERSION_MIN:
        return ""
    return (
        f"{version} is slower than current releases, which flatters kvstore. "
        "Put etcd 3.5 or newer first on PATH; see bench/README.md."
    )


class _Header(Struct, frozen=True):
    member_id: int
    revision: int


class _Status(Struct, frozen=True):
    header: _Header
    leader: int = 0  # the leader's member id, omitted if the node does not know of one


class _Node(Struct, frozen=True):
    """One node, as `etcdctl endpoint status` prints it."""

    endpoint: str = field(name="Endpoint")
    status: _Status = field(name="Status")


class LoadSettings:
    __slots__ = ("generators", "keys", "warmup_s", "window_s")

    def __init__(self, keys: int, warmup_s: float, window_s: float, generators: int = 1) -> None:
        self.generators = generators
        self.keys = keys
        self.warmup_s = warmup_s
        self.window_s = window_s


class Etcd:
    def __init__(self, settings: LoadSettings) -> None:
        self._settings = settings
        self.version = installed_version()
        self._etcd = require("etcd", "etcd")
        self._etcdctl = require("etcd", "etcdctl")
        self._servers: list[Process] = []
        self._addresses: list[str] = []
        self.leader = ""

    def start(self, scratch: Path, *arguments: str) -> None:
        self._scratch = scratch
        ports = free_ports(2 * NODES)
        clients = ports[:NODES]
        peers = ports[NODES:]
        names = [f"e{index + 1}" for index in range(NODES)]
        cluster = ",".join(f"{name}=http://127.0.0.1:{port}" for name, port in zip(names, peers, strict=True))
        # Remove the caller's ETCD_… variables, because they would configure these nodes.
        environment = {name: None for name in os.environ if name.startswith("ETCD_")}
        for name, client, peer in zip(names, clients, peers, strict=True):
            command = [self._etcd, "--name", name, "--data-dir", str(scratch / name), "--log-level", "error"]
            command += ["--listen-client-urls", f"http://127.0.0.1:{client}"]
            command += ["--advertise-client-urls", f"http://127.0.0.1:{client}"]
            command += ["--listen-peer-urls", f"http://127.0.0.1:{peer}"]
            command += ["--initial-advertise-peer-urls", f"http://127.0.0.1:{peer}"]
            command += ["--initial-cluster", cluster, "--initial-cluster-token", "bench", *arguments]
            command += ["--quota-backend-bytes", str(_QUOTA_BYTES)]
            self._servers.append(Process(scratch / f"{name}.log", command, environment=environment).start())
        self._addresses = [f"127.0.0.1:{port}" for port in clients]
        self.leader = wait_until("etcd to elect a leader", self._find_leader, self._servers)
        numbers = range(self._settings.keys)
        self.fill(
            ((workloads.nth_key(number), workloads.nth_value(number)) for number in numbers), workloads.VALUE_BYTES
        )

    @property
    def pids(self) -> dict[str, int]:
        """The nodes' process ids, by client address."""
        return {address: server.pid for address, server in zip(self._addresses, self._servers, strict=True)}

    def stop(self) -> None:
        for server in self._servers:
            server.kill()  # on a graceful stop, the leader waits seconds for a successor
        self._servers.clear()

    def measure_point(self, point: Point) -> Measurement:
        """Measure a point of one of the `KINDS`. Raises BenchError."""
        etcd_load = Load(
            keys=self._settings.keys,
            warmup_s=self._settings.warmup_s,
            window_s=self._settings.window_s,
            generators=self._settings.generators,
            scratch=self._scratch,
            is_etcd=True,
        )
        pids = [server.pid for server in self._servers]
        leader = pids.pop(self._addresses.index(self.leader))
        revision_before = self.revision()
        measurement = load.measure(SYSTEM, self.leader, {"leader": [leader], "followers": pids}, point, etcd_load, 0)
        self.check(revision_before, measurement.operations if point.kind is Kind.PUT else 0)
        return measurement

    def fill(self, records: Iterable[tuple[bytes, bytes]], value_bytes: int) -> None:
        puts = (etcd_grpc.put(key, value) for key, value in records)
        batch_size = min(_PUTS_PER_TXN, etcd_grpc.MESSAGE_BYTES_MAX // (value_bytes + 40))  # 40 for the key and framing

        async def write_all() -> None:
            async def write() -> None:
                while message := etcd_grpc.txn(islice(puts, batch_size)):
                    await call(message)

            async with etcd_grpc.connect(self.leader, etcd_grpc.TXN, _FILL_TIMEOUT_S) as call:
                await asyncio.gather(*(write() for _ in range(_FILL_CONCURRENCY)))

        uvloop.run(write_all())

    def revision(self) -> int:
        """Return the revision reported by etcdctl, which each put increments. Raises BenchError."""
        return max(node.status.header.revision for node in self._nodes())

    def check(self, revision_before: int, puts: int) -> None:
        """Raise BenchError if the leader has changed or puts are missing, or ProcessError if a node has exited."""
        for server in self._servers:
            server.check()
        if self._find_leader() != self.leader:
            raise BenchError("etcd's leader changed during the run")
        if (stored_count := self.revision() - revision_before) < puts:
            raise BenchError(f"{puts:,} puts were counted, but etcd's revision has grown by only {stored_count:,}")

    def _nodes(self) -> list[_Node]:
        output = run_tool(
            [self._etcdctl, "--endpoints", ",".join(self._addresses), "endpoint", "status", "--write-out", "json"],
            environment={**os.environ, "ETCDCTL_API": "3"},
            timeout_s=20.0,
        )
        return msgspec.json.decode(output, type=list[_Node])

    def _find_leader(self) -> str | None:
        """Return the leader's address once all nodes agree on it."""
        try:
            nodes = self._nodes()
        except BenchError:  # etcdctl fails until all nodes are up
            return None
        leaders = {node.status.leader for node in nodes}
        if len(nodes) < NODES or len(leaders) != 1 or 0 in leaders:
            return None
        return next(node.endpoint for node in nodes if node.status.header.member_id in leaders)
