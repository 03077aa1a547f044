from __future__ import annotations

import contextlib
import resource
import socket
from collections.abc import Iterator

import pytest

from bench.rig.patience import PATIENCE_S


@contextlib.contextmanager
def idle_connections(address: str, count: int) -> Iterator[list[socket.socket]]:
    """Open `count` connections to `host:port`, and keep the sockets open even if the server closes its end."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < count + 500:
        pytest.skip(f"the open file limit ({hard}) is too low")
    if soft != resource.RLIM_INFINITY and soft < count + 500:
        resource.setrlimit(resource.RLIMIT_NOFILE, (count + 500, hard))
    host, _, port = address.rpartition(":")
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(socket.create_connection((host, int(port)), PATIENCE_S)) for _ in range(count)]
