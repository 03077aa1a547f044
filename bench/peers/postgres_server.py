"""A temporary PostgreSQL server with fsync and synchronous_commit enabled.

With standbys, each commit also waits for one of them to sync. Clients connect through a Unix socket, which is faster
than TCP. PostgreSQL cannot run as root, so under root it runs as `postgres` or `nobody`.
"""

from __future__ import annotations

import os
import pwd
import signal
from collections.abc import Sequence
from pathlib import Path

from bench.common import machine
from bench.common.processes import require, run_tool
from bench.common.results import BenchError
from bench.rig.process import Process, wait_until

DATABASE = "postgres"
USER = "bench"
_PORT = 5432  # used only in the socket's name
# Debian keeps the server programs of each version in a separate directory.
_VERSIONS_DIRECTORY = Path("/usr/lib/postgresql")
_INITDB_OPTIONS = ["--username", USER, "--auth", "trust", "--encoding", "UTF8", "--locale", "C", "-D"]


def find_program(name: str) -> str:
    return require("postgres", name, program_directories())


def program_directories() -> list[str]:
    """Return the directories of the installed versions, starting with the newest."""
    versions = sorted(_VERSIONS_DIRECTORY.glob("*/bin"), key=lambda path: float(path.parent.name))
    return [str(path) for path in reversed(versions)]


class PostgresServer:
    def __init__(self, settings: Sequence[str] = (), standbys: int = 0) -> None:
        """Configure the server. Each setting has the form `name=value`."""
        self._settings = settings
        self._standbys = standbys
        self._initdb, self._postgres, self._psql = map(find_program, ("initdb", "postgres", "psql"))
        self._user = unprivileged_user()
        self._servers: list[Process] = []  # the primary comes first
        self.directory = Path()

    def start(self, scratch: Path) -> None:
        """Start a server with an empty database in `scratch`, and wait for it. Raises BenchError or ProcessError."""
        self.directory = scratch
        if self._user is not None:  # the server's user needs access to the data and the socket
            os.chown(scratch, self._user.pw_uid, self._user.pw_gid)
        self._run([self._initdb, *_INITDB_OPTIONS, str(scratch / "data")], "initdb")
        self._serve("data", _PORT)
        wait_until("PostgreSQL to respond", self._is_ready, self._servers)
        settings = self.sql("-c", "SHOW fsync", "-c", "SHOW synchronous_commit").split()
        if settings != ["on", "on"]:
            raise BenchError(f"PostgreSQL must run with fsync and synchronous_commit on, but they are {settings}")
        if self._standbys:
            self._start_standbys()

    def stop(self) -> None:
        while self._servers:
            self._servers.pop(0).stop(signal.SIGINT)  # the fast shutdown, which does not wait for clients

    def check(self) -> None:
        assert self._servers
        for server in self._servers:
            server.check()

    def cpu_seconds(self) -> float:
        """Return the CPU time of the primary's postmaster and backends, including those that have exited."""
        return machine.tree_cpu_seconds(self._servers[0].pid)

    def standby_cpu_seconds(self) -> float:
        return sum(machine.tree_cpu_seconds(server.pid) for server in self._servers[1:])

    def connection_options(self) -> list[str]:
        return ["-h", str(self.directory), "-p", str(_PORT), "-U", USER]

    def sql(self, *arguments: str) -> str:
        """Run psql and return its output, with one row per line and `|` between columns. Raises BenchError."""
        command = [self._psql, *self.connection_options(), "-X", "-q", "-t", "-A", "-v", "ON_ERROR_STOP=1", *arguments]
        return run_tool([*command, DATABASE], timeout_s=60.0)

    def run_script(self, name: str, text: str) -> None:
        script = self.directory / name
        script.write_text(text)
        self.sql("-f", str(script))

    def _serve(self, data: str, port: int) -> None:
        command = [self._postgres, "-D", str(self.directory / data), "-k", str(self.directory), "-h", ""]
        for setting in (f"port={port}", "fsync=on", "synchronous_commit=on", "max_connections=200", *self._settings):
            command += ["-c", setting]
        self._servers.append(self._process(command, f"postgres-{data}").start())

    def _start_standbys(self) -> None:
        for number in range(1, self._standbys + 1):
            data = f"standby-{number}"
            copy = [
                find_program("pg_basebackup"),
                *self.connection_options(),
                "--checkpoint=fast",
                "--write-recovery-conf",
            ]
            self._run([*copy, "-D", str(self.directory / data)], "pg_basebackup")
            self._serve(data, _PORT + number)
        self.sql("-c", "ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'", "-c", "SELECT pg_reload_conf()")

        def all_replicating() -> bool:
            count = self.sql("-c", "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'")
            return int(count) == self._standbys

        wait_until("the PostgreSQL standbys to replicate", all_replicating, self._servers)

    def _run(self, command: list[str], name: str) -> None:
        tool = self._process(command, name).start()
        try:
            if code := tool.reap():
                raise BenchError(f"{name} exited with code {code}:\n{tool.describe()}")
        finally:
            tool.stop()

    def _process(self, command: list[str], name: str) -> Process:
        user = self._user.pw_name if self._user else None
        return Process(self.directory / f"{name}.log", command, user=user, directory=self.directory)

    def _is_ready(self) -> bool:
        try:
            self.sql("-c", "SELECT 1")
        except BenchError:  # still starting; `wait_until` detects a crash
            return False
        return True


def unprivileged_user() -> pwd.struct_passwd | None:
    """Return the user to run PostgreSQL as, or None for the current user."""
    if os.geteuid() != 0:
        return None
    for name in ("postgres", "nobody"):
        try:
            return pwd.getpwnam(name)
        except KeyError:
            continue
    raise BenchError("PostgreSQL cannot run as root, and there is no `postgres` or `nobody` user")
