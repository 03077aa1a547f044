"""A cluster of real processes on loopback, for tests, campaigns and benchmarks.

    async with Cluster(tmp_path, nodes=3) as cluster:
        leader = await cluster.leader()
        cluster.kill(leader)
        ...

Each node runs `python -m kvstore.cli.main serve …` with its own directory, log file and ports. If the block raises an
exception, the tail of every node's log is printed.
"""

from __future__ import annotations

import asyncio
import functools
import itertools
import os
import random
import resource
import signal
import socket
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryFile
from types import TracebackType

import kvstore
from bench.rig.environment import ROOT, working_directory
from bench.rig.forks import can_fork
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process, launch, python
from kvstore import Client
from kvstore.protocol import codec, versions
from kvstore.server.identity import read_meta_if_exists
from kvstore.system.env import SystemFiles
from kvstore.system.tls.certificates import CertificateFiles, client_context
from kvstore.unstable import NodeStatus

TOKEN = "a token for tests"
_POLL_INTERVAL_S = 0.02
HELLO_FRAME = codec.encode_frame(codec.Hello(1, codec.PREVIOUS_PROTOCOL))  # which both releases accept
# A file size limit that simulates a full disk.
_FULL_DISK_LIMIT_BYTES = 1
# Two disjoint ranges, above the ports of `make run` and below Linux's ephemeral ports.
_SINGLE_PORTS = range(10_000, 26_000)
_BASE_PORTS = range(26_000, 32_000, 40)
_HASH_SEED_COUNT = 3  # each seed needs its own fork server, which takes a second to start

Main = str
"""The module that a node runs: the real CLI, or a variant that takes the same arguments."""
CLI_MODULE: Main = "kvstore.cli.main"


@functools.cache
def _port_sequence(pid: int, ports: range) -> Iterator[int]:
    """Return this process's share of `ports` as a shuffled cycle.

    A port looks free until its program has started, so neither this process nor another pytest worker may reuse it
    soon.
    """
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    share = ports[worker :: int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))]
    return itertools.cycle(random.SystemRandom().sample(share, len(share)))


def free_ports(count: int) -> list[int]:
    """Return `count` distinct free ports below the ephemeral range.

    With an ephemeral port, a client redialling a dead node could be assigned that same port, connect to itself, and
    prevent the node from restarting.
    """
    candidates = itertools.islice(_port_sequence(os.getpid(), _SINGLE_PORTS), 1000)
    sockets: list[socket.socket] = []
    try:
        for port in candidates:
            if len(sockets) == count:
                break
            sockets.append(socket.socket())
            try:
                sockets[-1].bind(("127.0.0.1", port))
            except OSError:
                sockets.pop().close()
        assert len(sockets) == count, f"only {len(sockets)} of 1000 ports are free"
        return [int(sock.getsockname()[1]) for sock in sockets]
    finally:
        for sock in sockets:
            sock.close()


def free_base_port() -> int:
    """Return a base port, below the ephemeral range, at which `kvstore dev` can run five nodes."""
    for base in itertools.islice(_port_sequence(os.getpid(), _BASE_PORTS), 50):
        with ExitStack() as sockets, suppress(OSError):
            for offset in (*range(5), *range(10, 15), *range(30, 35)):  # for peers, clients and metrics
                sockets.enter_context(socket.socket()).bind(("127.0.0.1", base + offset))
            return base
    raise AssertionError("found no free base port in 50 attempts")


async def until(
    condition: Callable[[], Awaitable[object]], within_s: float, description: str, poll_s: float = _POLL_INTERVAL_S
) -> None:
    """Poll `condition` until it holds. Raise AssertionError on timeout."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + within_s
    while not await condition():
        assert loop.time() < deadline, f"timed out after {within_s:g} s waiting for: {description}"
        await asyncio.sleep(poll_s)


class NodeProcess(Process):
    def __init__(self, name: str, path: Path, peer_port: int, client_port: int) -> None:
        super().__init__(path / f"{name}.log")
        self.data_dir = path / name
        self.peer_address = f"127.0.0.1:{peer_port}"
        self.client_address = f"127.0.0.1:{client_port}"

    def run(self, main: Main, arguments: list[str], environment: Mapping[str, str], root: Path = ROOT) -> None:
        """Start the node from the source tree `root`."""
        self.command = python(main, *arguments)
        self.directory = root
        self.environment = {"KVSTORE_CLUSTER_TOKEN": TOKEN, **environment}
        if can_fork(self.command, root):
            # Forks share their server's hash seed, but replicas that depend on hash order must diverge.
            self.environment.setdefault("PYTHONHASHSEED", str(1 + sum(self.name.encode()) % _HASH_SEED_COUNT))
        self.start()


class Cluster:
    initial_version = versions.VERSION
    """The cluster version that `async with` waits for."""

    def __init__(
        self,
        path: Path,
        nodes: int = 3,
        *,
        main: Main = CLI_MODULE,
        arguments: tuple[str, ...] = (),
        environment: Mapping[str, str] | None = None,
        certificates: CertificateFiles | None = None,
        ports: Sequence[int] = (),
    ) -> None:
        """Configure the nodes without starting them.

        Pass client `certificates` if `arguments` enable TLS. To reuse the data directories of an earlier run, pass its
        `ports`, two per node.
        """
        self.path = path
        self._main = main
        self.arguments = arguments
        self._certificates = certificates
        self._tls = client_context(certificates) if certificates is not None else None
        self._environment = dict(environment or {})
        ports = ports or free_ports(2 * nodes)
        self.nodes = {
            f"n{number + 1}": NodeProcess(f"n{number + 1}", path, ports[2 * number], ports[2 * number + 1])
            for number in range(nodes)
        }
        self._initial = tuple(self.nodes)
        self.expects_divergence = False
        self.initialised: set[str] = set()  # nodes that know the cluster id and need no --peers

    async def __aenter__(self) -> Cluster:
        try:
            for name in self.nodes:
                self.start(name)
            await until(self._is_ready, PATIENCE_S, f"cluster version {self.initial_version}")
        except BaseException:
            self.show_logs()
            self.kill_all()
            raise
        return self

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is not None:
            self.show_logs()
        self.kill_all()
        if error is None and not self.expects_divergence:
            self.check_never_diverged()

    async def _is_ready(self) -> bool:
        """A leader that is elected before it has heard from all members applies an older version's rules at first."""
        status = await self.status(await self.leader())
        return status is not None and status.cluster_version >= self.initial_version

    def check_never_diverged(self) -> None:
        """Fail if a node has ever reported a difference. After a repair, comparing the states would not reveal it."""
        for node in self.nodes.values():
            reports = [line for line in node.log().splitlines() if "replicas_differ" in line]
            assert not reports, f"replicas differ: {reports[0]}"

    def kill_all(self) -> None:
        for node in self.nodes.values():
            node.kill()

    def show_logs(self) -> None:
        for node in self.nodes.values():
            print(node.describe(), file=sys.stderr)

    @property
    def endpoints(self) -> str:
        addresses = ",".join(node.client_address for node in self.nodes.values())
        files = self._certificates
        return f"kvstore://{addresses}?ca={files.ca}&certificate={files.certificate}" if files else addresses

    @property
    def cluster_id(self) -> str:
        """The cluster id stored in the first initialised data directory."""
        metas = (read_meta_if_exists(SystemFiles(), str(node.data_dir)) for node in self.nodes.values())
        return next(meta.cluster_id for meta in metas if meta is not None)

    @property
    def peers(self) -> str:
        initial_nodes = (self.nodes[name] for name in self._initial)
        return ",".join(f"{node.name}={node.peer_address}/{node.client_address}" for node in initial_nodes)

    def serve_arguments(self, name: str) -> list[str]:
        node = self.nodes[name]
        options = ["--name", name, "--data-dir", str(node.data_dir)]
        if name in self._initial and name not in self.initialised:
            options += ["--peers", self.peers]
        else:
            options += ["--listen", node.peer_address, "--client-listen", node.client_address]
        return ["serve", *options, *self.arguments]

    def start(self, name: str) -> None:
        self.run(name, self.serve_arguments(name))

    def run(self, name: str, arguments: list[str]) -> None:
        """Start a node's process with the arguments of `serve` or `join`."""
        self.nodes[name].run(self._main, arguments, self._environment)

    def join(self, name: str, *options: str) -> NodeProcess:
        peer_port, client_port = free_ports(2)
        endpoints = self.endpoints
        node = self.nodes[name] = NodeProcess(name, self.path, peer_port, client_port)
        arguments = [
            "join", "--name", name, "--data-dir", str(node.data_dir), "--listen", node.peer_address,
            "--client-listen", node.client_address, "--endpoints", endpoints, *options,
        ]  # fmt: skip
        self.run(name, arguments)
        return node

    def kill(self, name: str) -> None:
        self.nodes[name].kill()

    def pause(self, name: str) -> None:
        self.nodes[name].signal(signal.SIGSTOP)

    def resume(self, name: str) -> None:
        self.nodes[name].signal(signal.SIGCONT)

    def stop(self, name: str) -> int | None:
        """Send SIGTERM and return the node's exit code."""
        return self.nodes[name].stop()

    def fill_disk(self, name: str) -> None:
        """Simulate a full disk by preventing the node's files from growing."""
        self._limit_files(name, _FULL_DISK_LIMIT_BYTES)

    def free_disk(self, name: str) -> None:
        self._limit_files(name, resource.RLIM_INFINITY)

    def _limit_files(self, name: str, size_bytes: int) -> None:
        pid = self.nodes[name].pid
        _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
        soft = hard if size_bytes == resource.RLIM_INFINITY else size_bytes
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (soft, hard))

    def client(self, timeout_s: float = PATIENCE_S) -> Client:
        return kvstore.connect(self.endpoints, timeout_s=timeout_s)

    async def request(self, name: str, frame: codec.ClientFrame, timeout_s: float) -> codec.ServerFrame | None:
        """Send a frame directly to one node, without failover. Return its response, or None if there is none."""
        return await self.exchange(name, HELLO_FRAME + codec.encode_frame(frame), frame.id, timeout_s)

    async def exchange(self, name: str, data: bytes, response_id: int, timeout_s: float) -> codec.ServerFrame | None:
        """Send raw bytes to one node and return the response with `response_id`, or a connection-level failure.

        Return None on a timeout or connection error.
        """
        host, port = self.nodes[name].client_address.split(":")
        with suppress(OSError, EOFError):  # TimeoutError is an OSError, IncompleteReadError an EOFError
            async with asyncio.timeout(timeout_s):
                reader, writer = await asyncio.open_connection(host, int(port), ssl=self._tls)
                try:
                    writer.write(data)
                    while True:
                        size = int.from_bytes(await reader.readexactly(4), "big")
                        response = codec.decode_server_frame(await reader.readexactly(size))
                        if response.id in (response_id, 0):
                            return response
                finally:
                    writer.close()
                    with suppress(OSError):
                        await writer.wait_closed()
        return None

    async def status(self, name: str, *, digest: bool = False, timeout_s: float = 1.0) -> NodeStatus | None:
        response = await self.request(name, codec.StatusRequest(2, digest), timeout_s)
        return response.status if isinstance(response, codec.StatusAnswer) else None

    async def alarms(self) -> set[str]:
        async def alarms_of(name: str) -> tuple[str, ...]:
            status = await self.status(name) if name in self.nodes else None  # another task may have removed it
            return () if status is None else status.alarms

        return set[str]().union(*await asyncio.gather(*map(alarms_of, self.nodes)))

    async def is_reported_as_stalled(self, name: str) -> bool:
        """Return whether the node has raised a stall alarm, or the leader has raised one for it."""
        return bool({f"disk_stalled:{name}", f"follower_stalled:{name}"} & await self.alarms())

    async def leader(self, within_s: float = PATIENCE_S, *, other_than: str = "") -> str:
        """Wait until a majority of the members follow one leader, and return its name."""
        leader = ""

        async def has_leader() -> bool:
            nonlocal leader
            running = [name for name, node in self.nodes.items() if node.running]
            responses = await asyncio.gather(*(self.status(name) for name in running))
            for response in responses:
                if response is None or response.role != "leader" or response.name == other_than:
                    continue
                term = response.term
                followers = [
                    peer for peer in responses if peer is not None and (peer.leader, peer.term) == (response.name, term)
                ]
                if 2 * len(followers) > len(response.members):
                    leader = response.name
                    return True
            return False

        await until(has_leader, within_s, "a leader that a majority follows")
        return leader

    async def wait_until_voter(self, name: str, *, seen_by: str) -> None:
        async def is_voter() -> bool:
            status = await self.status(seen_by)
            return status is not None and any(member.name == name and member.voter for member in status.members)

        await until(is_voter, PATIENCE_S, f"{name} to become a voter")

    async def converged(self, within_s: float = PATIENCE_S) -> str:
        """Wait until all running nodes have applied the same entries, and return their common state digest."""
        digest = ""

        async def has_converged() -> bool:
            nonlocal digest
            running = [name for name, node in self.nodes.items() if node.running]
            statuses = await asyncio.gather(*(self.status(name, digest=True, timeout_s=5.0) for name in running))
            states = {(status.applied_index, status.digest) for status in statuses if status is not None}
            if None in statuses or len({index for index, _ in states}) != 1:
                return False
            assert len(states) == 1, f"nodes applied the same entries but have different states: {states}"
            digest = states.pop()[1]
            return True

        await until(has_converged, within_s, "all nodes to apply the same entries")
        return digest


async def run_command(
    *arguments: str,
    environment: Mapping[str, str] | None = None,
    stdin: bytes = b"",
    main: Main = CLI_MODULE,
    wrapper: Sequence[str] = (),
    within_s: float = PATIENCE_S,
) -> tuple[int, str, str]:
    """Run a `kvstore` command and return (exit code, stdout, stderr). Raise TimeoutError after `within_s`.

    `wrapper` is a command prefix, such as `ip netns exec NAME`.
    """
    with TemporaryFile() as source, TemporaryFile() as out, TemporaryFile() as err:
        source.write(stdin)
        source.seek(0)
        process = launch(
            [*wrapper, *python(main, *arguments)],
            cwd=working_directory(), env={**os.environ, "KVSTORE_CLUSTER_TOKEN": TOKEN, **(environment or {})},
            stdin=source.fileno(), stdout=out.fileno(), stderr=err.fileno(),
        )  # fmt: skip
        try:
            async with asyncio.timeout(within_s):
                while (code := process.poll()) is None:
                    await asyncio.sleep(_POLL_INTERVAL_S)
        finally:
            process.kill()
            process.wait(PATIENCE_S)
        out.seek(0)
        err.seek(0)
        return code, out.read().decode(errors="surrogateescape"), err.read().decode(errors="surrogateescape")
