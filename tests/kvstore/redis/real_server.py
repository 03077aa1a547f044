"""A real `redis-server` as a reference implementation. Tests that need it are skipped if it is not installed."""

from __future__ import annotations

import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, cast

import pytest

from bench.rig.patience import block_until

SERVER = shutil.which("redis-server")
needs_redis = pytest.mark.skipif(SERVER is None, reason="redis-server is not installed: apt install redis-server")


class Redis:
    """A minimal RESP3 client."""

    def __init__(self, path: Path) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.connect(str(path))
        self._replies = cast(BinaryIO, self._socket.makefile("rb"))
        self.call(b"HELLO", b"3")

    def call(self, *args: bytes) -> Any:
        """Run a command and return its raw reply."""
        self._socket.sendall(b"*%d\r\n" % len(args) + b"".join(b"$%d\r\n%b\r\n" % (len(arg), arg) for arg in args))
        return self._read()

    def close(self) -> None:
        self._replies.close()
        self._socket.close()

    def _read(self) -> bytes:
        line = self._replies.readline()
        count = int(line[1:]) if line[:1] in b"$=*~%" and line[1:2] != b"-" else 0
        if line[:1] in b"$=" and line[1:2] != b"-":
            return line + self._replies.read(count + 2)
        return line + b"".join(self._read() for _ in range(2 * count if line[:1] == b"%" else count))


@contextmanager
def redis_server(directory: Path, *options: str) -> Iterator[Redis]:
    """Run a server on a Unix socket without persistence, and yield a connection to it."""
    path = directory / "redis.sock"
    command = [str(SERVER), "--port", "0", "--unixsocket", str(path), "--save", "", "--dir", str(directory)]
    process = subprocess.Popen([*command, *options], stdout=subprocess.DEVNULL)
    try:
        block_until(lambda: _is_listening(path))
        connection = Redis(path)
        yield connection
        connection.close()
    finally:
        process.kill()
        process.wait()


def _is_listening(path: Path) -> bool:
    """Return whether the server accepts connections. Its socket file appears slightly earlier."""
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0


def now_ms() -> int:
    return time.time_ns() // 1_000_000
