"""The kvstore cluster that is measured: three real node processes with fsync on, or a cluster that is running already.

`Caller` prepares the data through a simple blocking connection. The load itself comes from the generator. With
`certificates`, all of them use TLS.
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path

from msgspec import Raw

from bench.processes import Server, free_ports, wait_until
from bench.results import BenchError
from kvstore.cli.certs.authority import issue, new_authority
from kvstore.protocol import codec, model
from kvstore.protocol.addresses import split_address
from kvstore.protocol.errors import KvError, error_for
from kvstore.system.private import private
from kvstore.system.tls.certificates import CertificateFiles, certificate_files, client_context

NODES = 3
ADMIN = "bench"  # the name of our access key, if the nodes have keys
# A node on this machine answers within milliseconds. After this time, something hangs.
_ANSWER_S = 10.0
# `write_all` sends this many writes before it reads their answers, so it does not wait for each of them.
_WINDOW = 256


class Caller:
    """One blocking connection to one node, to prepare the data. Raises BenchError for every answer but success."""

    def __init__(self, address: str, certificates: CertificateFiles | None = None) -> None:
        self.address = address
        self._id = 0
        try:
            host, port = split_address(address)
            self._socket = socket.create_connection((host, port), _ANSWER_S)
            if certificates is not None:
                self._socket = client_context(certificates).wrap_socket(self._socket, server_hostname=host)
        except (OSError, ValueError) as error:
            raise BenchError(f"cannot connect to {address}: {error}") from None
        self._reader = codec.FrameReader()
        self._frames: list[bytes] = []

    def close(self) -> None:
        self._socket.close()

    def hello(self, secret: str = "") -> codec.Welcome:
        """Begin the connection. `secret` is that of the access key `ADMIN`."""
        first = self._next_id(), codec.PROTOCOL_VERSION
        answer = self._call(codec.Hello(*first, "", ADMIN if secret else "", secret))
        if not isinstance(answer, codec.Welcome):
            raise BenchError(f"{self.address} answered Hello with {answer!r}")
        return answer

    def status(self) -> model.NodeStatus:
        answer = self._call(codec.StatusRequest(self._next_id()))
        if not isinstance(answer, codec.StatusAnswer):
            raise BenchError(f"{self.address} answered a status request with {answer!r}")
        return answer.status

    def write_all(self, requests: Iterable[model.Mutation]) -> None:
        """Send all requests, several at a time. They have no session, so a request could take effect twice."""
        waiting = 0
        for request in requests:
            self._send(codec.Write(self._next_id(), 0, 0, 0, Raw(codec.encode_request(request))))
            waiting += 1
            if waiting == _WINDOW:
                self._expect_success(waiting)
                waiting = 0
        self._expect_success(waiting)

    def _expect_success(self, count: int) -> None:
        for _ in range(count):
            answer = self._receive()
            result = codec.decode_result(answer.result) if isinstance(answer, codec.Answer) else answer
            if isinstance(result, (codec.Failure, model.ErrorResult)):
                raise BenchError(
                    f"{self.address} refused to prepare the data: {error_for(result.code, result.message)}"
                )

    def _next_id(self) -> int:
        self._id += 1
        return self._id

    def _call(self, frame: codec.Frame) -> codec.ServerFrame:
        self._send(frame)
        return self._receive()

    def _send(self, frame: codec.Frame) -> None:
        try:
            self._socket.sendall(codec.encode_frame(frame))
        except OSError as error:
            raise BenchError(f"{self.address}: {error}") from None

    def _receive(self) -> codec.ServerFrame:
        while not self._frames:
            try:
                data = self._socket.recv(1 << 18)
            except OSError as error:
                raise BenchError(f"{self.address}: {error}") from None
            if not data:
                raise BenchError(f"{self.address} closed the connection")
            try:
                self._frames = list(self._reader.feed(data))
            except KvError as error:
                raise BenchError(f"{self.address}: {error}") from None
        return codec.decode_server_frame(self._frames.pop(0))


class Cluster:
    """Three nodes that are started here, or the given endpoints. `start` sets `leader` and `pids`."""

    def __init__(self, endpoints: list[str], certificates: Path | None = None) -> None:
        """`certificates` is a directory from `make_certificates`."""
        self._given = endpoints
        self._certificates = certificates
        self._servers: dict[str, Server] = {}
        self._started = False
        self.endpoints = list(endpoints)
        self.leader = ""
        self.ports: list[int] = []  # two for each node, if they must be the same as at an earlier start
        self.secret = ""  # of the access key `ADMIN`, as soon as the nodes ask for a key

    @property
    def pids(self) -> Mapping[str, list[int]]:
        """The process ids by role, of nodes that were started here."""
        followers = [server.pid for address, server in self._servers.items() if address != self.leader]
        return {"leader": [self._servers[self.leader].pid], "followers": followers} if self._servers else {}

    def start(self, scratch: Path) -> None:
        """Start the nodes with their data in `scratch`, and wait for a leader. Raises BenchError."""
        if not self._given:
            ports = self.ports or free_ports(2 * NODES)
            names = [f"n{turn + 1}" for turn in range(NODES)]
            self.endpoints = [f"127.0.0.1:{port}" for port in ports[NODES:]]
            members = ",".join(
                f"{name}=127.0.0.1:{port}/{client}"
                for name, port, client in zip(names, ports, self.endpoints, strict=False)
            )
            for name, client in zip(names, self.endpoints, strict=True):
                command = serve_command(name, scratch / name, members)
                if self._certificates is not None:
                    command += ["--certs", str(self._certificates)]
                log = scratch / f"{name}.log"
                self._servers[client] = Server(f"node {name}", command, log, environment=environment())
        self.leader = wait_until("a leader", self._find_leader, list(self._servers.values()))

    def prepare(self, keys: Iterable[model.Mutation]) -> None:
        caller = Caller(self.leader, files_of(self._certificates))
        try:
            caller.hello(self.secret)
            caller.write_all(keys)
        finally:
            caller.close()

    def check(self) -> None:
        """Raise BenchError if a node has ended or the leader has changed. Then the figures mix two situations."""
        for server in self._servers.values():
            server.check()
        leader = self._find_leader()
        if leader != self.leader:
            raise BenchError(f"the leader changed from {self.leader} to {leader or 'none'} during the run")

    def stop(self) -> None:
        for server in self._servers.values():
            server.stop()
        self._servers.clear()

    def _find_leader(self) -> str | None:
        """Return the client address of the leader, if one of the endpoints says that it leads."""
        for address in self.endpoints:
            try:
                caller = Caller(address, files_of(self._certificates))
            except BenchError:  # not listening yet, or ended; `wait_until` checks for the latter
                continue
            try:
                caller.hello(self.secret)
                status = caller.status()
                if status.leader and status.leader == status.name:
                    return address
            except BenchError:  # it closes connections while it starts
                continue
            finally:
                caller.close()
        return None


def make_certificates(directory: Path) -> None:
    """Make a CA, and certificates for the nodes and a client `bench`."""
    authority = new_authority()
    (directory / "ca.pem").write_bytes(authority.certificate)
    for name in ("bench", *(f"n{turn + 1}" for turn in range(NODES))):
        issued = issue(authority, name, None if name == "bench" else [])
        (directory / f"{name}.pem").write_bytes(issued.certificate)
        with open(directory / f"{name}.key", "xb", opener=private) as file:
            file.write(issued.key)


def files_of(directory: Path | None) -> CertificateFiles | None:
    """Return the files of the client in a directory from `make_certificates`."""
    return None if directory is None else certificate_files(f"{directory}/ca.pem", f"{directory}/bench.pem")


def serve_command(name: str, data: Path, members: str) -> list[str]:
    """Return the command that starts one node of a new cluster with default settings. It ends with this process."""
    command = [sys.executable, "-m", "kvstore.cli.main", "serve", "--name", name, "--data-dir", str(data)]
    return [*command, "--peers", members, "--cluster-token", "bench", "--with-parent"]


def environment() -> dict[str, str]:
    """Return our environment, changed so that child processes import this checkout first."""
    checkout = str(Path(__file__).parent.parent)
    others = os.environ.get("PYTHONPATH")
    return {**os.environ, "PYTHONPATH": f"{checkout}{os.pathsep}{others}" if others else checkout}
