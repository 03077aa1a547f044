"""A local three-node etcd cluster that syncs every write.

The generator loads the leader over gRPC, etcd's fastest interface, with the same keys and values as for kvstore.
"""

from __future__ import annotations

import asyncio
import os
import re
import sys
import time
from collections.abc import Iterable
from contextlib import closing, suppress
from functools import cache, partial
from http.client import HTTPConnection
from itertools import islice
from pathlib import Path
from typing import Any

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
_JOINABLE_AFTER_S = 6.0  # etcd accepts a member once all others have been connected for 5 s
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


def _post(address: str, path: str, **fields: object) -> Any:
    """Call etcd's JSON gateway, which is cheaper to poll than etcdctl. Return None unless the call succeeds."""
    with closing(HTTPConnection(address, timeout=PATIENCE_S)) as connection, suppress(ConnectionRefusedError):
        connection.request("POST", f"/v3/{path}", msgspec.json.encode(fields))
        response = connection.getresponse()
        if response.status == 200:
            return msgspec.json.decode(response.read())
    return None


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
        self._addresses = []
        for name, client, peer in zip(names, clients, peers, strict=True):
            self._start_node(name, client, peer, "--initial-cluster", cluster, *arguments)
        self.leader = wait_until("etcd to elect a leader", self._find_leader, self._servers)
        self._elected_at = time.monotonic()
        numbers = range(self._settings.keys)
        self.fill(
            ((workloads.nth_key(number), workloads.nth_value(number)) for number in numbers), workloads.VALUE_BYTES
        )

    def _start_node(self, name: str, client: int, peer: int, *arguments: str) -> None:
        # Remove the caller's ETCD_… variables, because they would configure this node.
        environment = {variable: None for variable in os.environ if variable.startswith("ETCD_")}
        command = [self._etcd, "--name", name, "--data-dir", str(self._scratch / name), "--log-level", "error"]
        command += ["--listen-client-urls", f"http://127.0.0.1:{client}"]
        command += ["--advertise-client-urls", f"http://127.0.0.1:{client}"]
        command += ["--listen-peer-urls", f"http://127.0.0.1:{peer}"]
        command += ["--initial-advertise-peer-urls", f"http://127.0.0.1:{peer}"]
        command += ["--initial-cluster-token", "bench", "--quota-backend-bytes", str(_QUOTA_BYTES), *arguments]
        self._servers.append(Process(self._scratch / f"{name}.log", command, environment=environment).start())
        self._addresses.append(f"127.0.0.1:{client}")

    def wait_until_joinable(self) -> None:
        time.sleep(max(0, self._elected_at + _JOINABLE_AFTER_S - time.monotonic()))

    def join(self) -> None:
        """Add a fourth node as a learner, and wait until it is a voter that serves linearizable reads."""
        client, peer = free_ports(2)
        added = _post(self.leader, "cluster/member/add", peerURLs=[f"http://127.0.0.1:{peer}"], isLearner=True)
        if added is None:
            raise BenchError("etcd has rejected a new member")
        cluster = ",".join(f"{member.get('name', 'e4')}={member['peerURLs'][0]}" for member in added["members"])
        self._start_node("e4", client, peer, "--initial-cluster", cluster, "--initial-cluster-state", "existing")
        promote = partial(_post, self.leader, "cluster/member/promote", ID=added["member"]["ID"])
        wait_until("the learner to catch up", promote, self._servers)
        read = partial(_post, self._addresses[-1], "kv/range", key="AA==")
        wait_until("the new voter to serve a read", read, self._servers)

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
