from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from bench.rig.patience import PATIENCE_S
from kvstore.system import sockets
from kvstore.system.env import TcpNetwork

pytestmark = pytest.mark.may_skip

LOCAL_IP = "10.213.7.1"
REMOTE_IP = "10.213.7.2"
CLIENT_SCRIPT = "import socket, sys; sock = socket.create_connection((sys.argv[1], int(sys.argv[2]))); sys.stdin.read()"


def ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True)


@contextmanager
def network_namespace(name: str, link: str) -> Iterator[None]:
    """Create the namespace `name`, connected by the veth device `link`. Skip the test if that is not possible."""
    try:
        ip("netns", "add", name)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("creating a network namespace requires root")
    try:
        try:
            ip("link", "add", link, "type", "veth", "peer", "name", "there", "netns", name)
        except subprocess.CalledProcessError:
            pytest.skip("veth devices are not supported")
        ip("address", "add", f"{LOCAL_IP}/30", "dev", link)
        ip("link", "set", link, "up")
        ip("-n", name, "address", "add", f"{REMOTE_IP}/30", "dev", "there")
        ip("-n", name, "link", "set", "there", "up")
        yield
        ip("link", "delete", link)
    finally:
        ip("netns", "delete", name)


class RecordingProtocol(asyncio.Protocol):
    def __init__(self) -> None:
        self.connected, self.disconnected = asyncio.Event(), asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.connected.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self.disconnected.set()


async def test_connection_is_closed_when_link_goes_down(monkeypatch: pytest.MonkeyPatch) -> None:
    overrides = {"TCP_KEEPIDLE": 1, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": 2, "TCP_USER_TIMEOUT": 2000}
    monkeypatch.setattr(sockets, "_OPTIONS", tuple((name, overrides.get(name, 1)) for name, _ in sockets._OPTIONS))
    name, link = f"kv-{os.getpid()}", f"kv{os.getpid()}"
    with network_namespace(name, link):
        connection = RecordingProtocol()
        listener = await TcpNetwork(asyncio.get_running_loop()).listen(f"{LOCAL_IP}:0", lambda: connection)
        port = listener.address.rpartition(":")[2]
        client = subprocess.Popen(
            ["ip", "netns", "exec", name, sys.executable, "-c", CLIENT_SCRIPT, LOCAL_IP, port], stdin=subprocess.PIPE
        )
        try:
            async with asyncio.timeout(PATIENCE_S):
                await connection.connected.wait()
                ip("link", "set", link, "down")
                await connection.disconnected.wait()
        finally:
            client.kill()
            client.communicate()
            listener.close()
