"""A PostgreSQL server for one run: one node with fsync and synchronous_commit on, and default settings otherwise.

It may have standbys. Then a commit waits until one of them has synced it too.

PostgreSQL refuses to run as root. If we are root, it runs as the user `postgres` or `nobody`. It has its own data
directory and no TCP port. Clients use a Unix socket, which is faster.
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
from tests.support.rig.process import Process, wait_until

DATABASE = "postgres"
USER = "bench"
_PORT = 5432  # only a part of the socket's name
# Debian keeps the server programs of each version in a separate directory.
_VERSIONS = Path("/usr/lib/postgresql")
_INITDB_OPTIONS = ["--username", USER, "--auth", "trust", "--encoding", "UTF8", "--locale", "C", "-D"]


def program(name: str) -> str:
    """Return the full path of a PostgreSQL program, of the newest version. Raises BenchError if it is not installed."""
    versions = sorted(_VERSIONS.glob("*/bin"), key=lambda path: float(path.parent.name))
    return require("postgres", name, [str(path) for path in reversed(versions)])


class PostgresServer:
    def __init__(self, settings: Sequence[str] = (), standbys: int = 0) -> None:
        """Each of `settings` is `name=value`."""
        self._settings, self._standbys = settings, standbys
        self._initdb, self._postgres, self._psql = program("initdb"), program("postgres"), program("psql")
        self._user = _unprivileged_user()
        self._servers: list[Process] = []  # the primary is the first
        self.directory = Path()

    def start(self, scratch: Path) -> None:
        """Start a server with an empty database in `scratch`, and wait until it responds. Raises BenchError."""
        self.directory = scratch
        if self._user is not None:  # the server's user must reach the data and the socket. No other user needs to
            os.chown(scratch, self._user.pw_uid, self._user.pw_gid)
        self._run([self._initdb, *_INITDB_OPTIONS, str(scratch / "data")], "initdb")
        self._serve("data", _PORT)
        wait_until("PostgreSQL to respond", self._responses, self._servers)
        settings = self.sql("-c", "SHOW fsync", "-c", "SHOW synchronous_commit").split()
        if settings != ["on", "on"]:
            raise BenchError(f"PostgreSQL runs with fsync, synchronous_commit {settings}, so it cannot be compared")
        if self._standbys:
            self._start_standbys()

    def stop(self) -> None:
        while self._servers:
            self._servers.pop(0).stop(signal.SIGINT)  # the fast shutdown, which does not wait for clients

    def check(self) -> None:
        """Raise BenchError if a server has ended."""
        assert self._servers
        for server in self._servers:
            server.check()

    def cpu_seconds(self) -> float:
        """Return the CPU time of the primary's postmaster and its backends, also of those that have ended."""
        return machine.tree_seconds(self._servers[0].pid)

    def standby_seconds(self) -> float:
        """Return the CPU time of all standbys."""
        return sum(machine.tree_seconds(server.pid) for server in self._servers[1:])

    def connection_options(self) -> list[str]:
        """Return the connection options for PostgreSQL's own clients."""
        return ["-h", str(self.directory), "-p", str(_PORT), "-U", USER]

    def sql(self, *arguments: str) -> str:
        """Return the output of psql: one row per line, columns separated by `|`. Raises BenchError if a
        statement fails."""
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
            copy = [program("pg_basebackup"), *self.connection_options(), "--checkpoint=fast", "--write-recovery-conf"]
            self._run([*copy, "-D", str(self.directory / data)], "pg_basebackup")
            self._serve(data, _PORT + number)
        self.sql("-c", "ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'", "-c", "SELECT pg_reload_conf()")

        def all_follow() -> bool:
            found = self.sql("-c", "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'")
            return int(found) == self._standbys

        wait_until("the standbys of PostgreSQL to follow", all_follow, self._servers)

    def _run(self, command: list[str], what: str) -> None:
        tool = self._process(command, what).start()
        try:
            if code := tool.reap():
                raise BenchError(f"{what} ended with code {code}:\n{tool.describe()}")
        finally:
            tool.stop()

    def _process(self, command: list[str], name: str) -> Process:
        user = self._user.pw_name if self._user else None
        return Process(self.directory / f"{name}.log", command, user=user, directory=self.directory)

    def _responses(self) -> bool:
        try:
            self.sql("-c", "SELECT 1")
        except BenchError:  # it refuses while it starts; `wait_until` checks whether it has ended
            return False
        return True


def _unprivileged_user() -> pwd.struct_passwd | None:
    """Return the user for PostgreSQL, or None for our own."""
    if os.geteuid() != 0:
        return None
    for name in ("postgres", "nobody"):
        try:
            return pwd.getpwnam(name)
        except KeyError:
            continue
    raise BenchError("PostgreSQL refuses to run as root, and there is no user `postgres` or `nobody`")
