"""Three PostgreSQL servers under Patroni. A commit waits for one of the two standbys, like ours."""

from __future__ import annotations

import os
import signal
from collections.abc import Sequence
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import msgspec

from bench.common import machine
from bench.common.processes import run_tool
from bench.common.results import BenchError
from bench.peers.postgres_server import DATABASE, USER, find_program, unprivileged_user
from bench.rig.cluster import free_ports
from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process, wait_until

# Patroni raises any shorter timer to these values.
_CLUSTER_SETTINGS = {"ttl": 20, "loop_wait": 1, "retry_timeout": 3, "synchronous_mode": "quorum"}
# By default, a standby waits 5 s before it reconnects, and commits wait with it.
_POSTGRES_SETTINGS = {"wal_retrieve_retry_interval": "100ms", "unix_socket_directories": ""}


def program() -> str:
    path = ROOT / "build/patroni/bin/patroni"
    if not path.exists():
        raise BenchError("Patroni is not installed. Run `make bench-deps`")
    return str(path)


class Node(Process):
    """A Patroni process, which starts and stops its own PostgreSQL server."""

    def __init__(self, directory: Path, etcd_addresses: Sequence[str]) -> None:
        address, self._api_address = (f"127.0.0.1:{port}" for port in free_ports(2))
        self.url = f"postgresql://{USER}@{address}/{DATABASE}?sslmode=disable"
        self._data = directory / "data"
        configuration = {
            "scope": "bench",
            "name": directory.name,
            "restapi": {"listen": self._api_address, "connect_address": self._api_address},
            "etcd3": {"hosts": etcd_addresses},
            "watchdog": {"mode": "off"},  # it would reboot this machine when Patroni is frozen
            "bootstrap": {
                "dcs": _CLUSTER_SETTINGS,
                "initdb": [{"auth": "trust"}, {"encoding": "UTF8"}, {"locale": "C"}],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(self._data),
                "bin_dir": str(Path(find_program("postgres")).resolve().parent),
                "pgpass": str(directory / "pgpass"),
                "authentication": {"superuser": {"username": USER}, "replication": {"username": "replicator"}},
                "basebackup": {"checkpoint": "fast"},
                "parameters": _POSTGRES_SETTINGS,
            },
        }
        directory.mkdir()
        (directory / "patroni.yml").write_bytes(msgspec.json.encode(configuration))
        if user := unprivileged_user():
            os.chown(directory, user.pw_uid, user.pw_gid)
        super().__init__(
            directory.with_suffix(".log"),
            # After a crash, an orphaned backend may read standard input. Blocked on a pipe, it would prevent a restart.
            ["sh", "-c", 'exec "$0" patroni.yml </dev/null', program()],
            # The caller's variables would override the configuration, and could point to a real cluster.
            environment={name: None for name in os.environ if name.startswith(("PATRONI_", "PG"))},
            directory=directory,
            user=user.pw_name if user else None,
        )

    def has_role(self, role: str) -> bool:
        with closing(HTTPConnection(self._api_address, timeout=PATIENCE_S)) as connection:
            try:
                connection.request("GET", f"/{role}")
            except ConnectionRefusedError:  # still starting
                return False
            return connection.getresponse().status == 200

    def pids(self) -> list[int]:
        """Return the postmaster, its children and Patroni."""
        postmaster = int((self._data / "postmaster.pid").read_text().splitlines()[0])
        return [postmaster, *machine.children(postmaster), self.pid]

    def sql(self, statement: str) -> None:
        run_tool([find_program("psql"), "-X", "-c", statement, self.url], timeout_s=PATIENCE_S)


def start_cluster(directory: Path, etcd_addresses: Sequence[str], cleanup: ExitStack) -> list[Node]:
    """Return the nodes, starting with the primary, once either standby could be promoted."""
    directory.chmod(0o711)  # the nodes may run as another user
    nodes = [Node(directory / name, etcd_addresses) for name in ("p1", "p2", "p3")]
    primary, *standbys = nodes
    cleanup.callback(primary.start().stop)
    wait_until("Patroni's primary", lambda: primary.has_role("primary"), [primary])
    for standby in standbys:
        cleanup.callback(standby.start().stop)
    for node in nodes:  # stop them together, because each takes seconds
        cleanup.callback(node.signal, signal.SIGTERM)
    wait_until("Patroni's standbys", lambda: all(standby.has_role("quorum") for standby in standbys), nodes)
    return nodes
