"""Runs `python -m MODULE` by forking a preloaded process, because imports cost more CPU than most tests.

The fork server imports the code but starts no thread, event loop or database. Each child gets its own session, standard
streams, working directory and environment, and exits as any Python program does. The server kills the remaining
children when the process that started it exits.

Children share the server's hash seed, memory pages, umask and resource limits. Benchmarks and most campaigns therefore
start new interpreters, which is the default until `enable` is called.
"""

from __future__ import annotations

import atexit
import functools
import gc
import importlib
import json
import os
import random
import runpy
import select
import signal
import socket
import struct
import subprocess
import sys
import threading
import weakref
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from bench.rig.environment import ROOT
from services.shared.imports import fast_imports

_COMMANDS = ("nodes.commands", "nodes.serve", "nodes.join", "backup", "cluster")
# Children inherit the server's command line, and the demo kills a node only if its first four words mention kvstore.
_STORE_MODULES = (
    *(f"kvstore.cli.{name}" for name in _COMMANDS),
    "kvstore.embedded",
    "kvstore.server.assembly",
    "uvloop",
)
_SHOP_MODULES = tuple(f"services.{name}" for name in ("users.command", "users.app", "orders.command", "orders.app"))
# The modules to preload for each program, or for each package of programs.
_PRELOADS = {"kvstore.cli.main": _STORE_MODULES, "tests.cluster.programs": _STORE_MODULES, "services": _SHOP_MODULES}
# Variables with these prefixes take effect before the fork, so each combination of values needs its own server.
_STARTUP_VARIABLES = ("PYTHON", "LD_", "MALLOC_", "LANG", "LC_", "TZ", "SSL_CERT_")
_REQUEST_BYTES_MAX = 1024 * 1024  # more than a socket's default send buffer
_STATUS_FORMAT = struct.Struct("i")
_is_enabled = False


def enable() -> None:
    """Fork the programs that the rig starts from now on, where possible."""
    global _is_enabled
    _is_enabled = sys.platform == "linux"


def can_fork(command: Sequence[str], directory: Path) -> bool:
    if not _is_enabled or list(command[:2]) != [sys.executable, "-m"]:
        return False
    is_other_checkout = directory != ROOT and (directory / "kvstore").exists()
    return bool(_preloads(command[2])) and not is_other_checkout


def _preloads(module: str) -> tuple[str, ...]:
    return _PRELOADS.get(module) or _PRELOADS.get(module.rpartition(".")[0], ())


class Fork:
    """A forked program, with the part of `subprocess.Popen`'s interface that the rig uses.

    The streams are file descriptors, and `stdin` may also be `subprocess.PIPE`. The constructor does not wait for the
    server, which later writes the pid and then the exit code to a pipe.
    """

    def __init__(
        self, command: Sequence[str], *, cwd: Path, env: Mapping[str, str], stdin: int, stdout: int, stderr: int
    ) -> None:
        self._command = command
        self._pid: int | None = None
        self._exit_code: int | None = None
        self._lock = threading.Lock()
        startup_variables = frozenset(item for item in env.items() if item[0].startswith(_STARTUP_VARIABLES))
        control, self._server = _start_server(_preloads(command[2]), startup_variables)
        self.stdin: IO[bytes] | None = None
        if stdin == subprocess.PIPE:
            stdin, write_end = os.pipe()
            self.stdin = os.fdopen(write_end, "wb")
        self._status, status = os.pipe()
        weakref.finalize(self, os.close, self._status)
        request = json.dumps([command, cwd.absolute(), dict(env)], default=os.fspath)
        socket.send_fds(control, [request.encode()], [status, stdin, stdout, stderr])
        os.close(status)
        if self.stdin is not None:
            os.close(stdin)

    @property
    def pid(self) -> int:
        with self._lock:
            if self._pid is None:
                self._pid = self._read_status()
            return self._pid

    def poll(self) -> int | None:
        with self._lock:
            if self._pid is None and self._has_status(0):
                self._pid = self._read_status()
            if self._pid is not None and self._exit_code is None and self._has_status(0):
                self._exit_code = self._read_status()
            return self._exit_code

    def wait(self, timeout: float) -> int:
        while (code := self.poll()) is None:
            if not self._has_status(timeout):
                raise subprocess.TimeoutExpired(self._command, timeout)
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):  # it has just exited
                os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def _has_status(self, within_s: float) -> bool:
        poller = select.poll()
        poller.register(self._status, select.POLLIN)
        return bool(poller.poll(within_s * 1000))

    def _read_status(self) -> int:
        data = os.read(self._status, _STATUS_FORMAT.size)
        assert data, f"the fork server has exited:\n{self._server.communicate()[0]}"
        return int(_STATUS_FORMAT.unpack(data)[0])


@functools.cache
def _start_server(
    preloads: tuple[str, ...], variables: frozenset[tuple[str, str]]
) -> tuple[socket.socket, subprocess.Popen[str]]:
    control, remote = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with remote:
        # Python caches whether a stream is seekable. Unseekable ones are safe whatever a child redirects them to.
        server = subprocess.Popen(
            [sys.executable, "-m", __name__, *preloads],
            cwd=ROOT,
            env=dict(variables),
            stdin=remote.fileno(),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    @atexit.register
    def stop() -> None:
        with server, control:
            control.shutdown(socket.SHUT_WR)

    return control, server


def _serve() -> tuple[Any, list[int]]:
    """Fork once for each request. Return only in a child, with its request and its standard streams."""
    status_pipes: dict[int, int] = {}

    def report(pid: int, number: int) -> None:
        with suppress(BrokenPipeError):  # the `Fork` was discarded
            os.write(status_pipes[pid], _STATUS_FORMAT.pack(number))

    wakeup_reader, wakeup_writer = os.pipe2(os.O_NONBLOCK)
    signal.set_wakeup_fd(wakeup_writer)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    with socket.socket(fileno=os.dup(0)) as control:
        while True:
            if wakeup_reader in select.select([control.fileno(), wakeup_reader], [], [])[0]:
                os.read(wakeup_reader, 1)
                while status_pipes and (exited := os.waitpid(-1, os.WNOHANG))[0]:
                    report(exited[0], os.waitstatus_to_exitcode(exited[1]))
                    os.close(status_pipes.pop(exited[0]))
                continue
            request, descriptors, _, _ = socket.recv_fds(control, _REQUEST_BYTES_MAX, 4)
            if not request:
                for pid in status_pipes:
                    os.kill(pid, signal.SIGKILL)
                sys.exit()
            pid = os.fork()
            status_pipes[pid], *streams = descriptors
            if pid == 0:
                break
            report(pid, pid)
            for stream in streams:
                os.close(stream)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.set_wakeup_fd(-1)
    for descriptor in (wakeup_reader, wakeup_writer, *status_pipes.values()):
        os.close(descriptor)
    return json.loads(request), streams


def main() -> None:
    with fast_imports():
        for module in sys.argv[1:]:
            importlib.import_module(module)
    gc.unfreeze()  # `get_objects` omits frozen objects
    for candidate in gc.get_objects():
        if type(candidate) is random.Random:  # otherwise all children would generate the same ids
            os.register_at_fork(after_in_child=candidate.seed)
    gc.freeze()  # a collection in a child would copy all inherited pages
    assert len(os.listdir("/proc/self/task")) == 1, "an import has started a thread, which would not survive a fork"

    (command, directory, environment), streams = _serve()
    os.setsid()
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.chdir(directory)
    os.environ.update(environment)
    sys.path.insert(0, directory)
    sys.orig_argv, sys.argv = command, command[2:]
    runpy.run_module(command[2], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
