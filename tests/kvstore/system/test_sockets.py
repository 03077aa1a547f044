"""Both ends of a connection use TCP keepalive to detect dead peers."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

import pytest
import uvloop

from bench.rig.patience import PATIENCE_S
from kvstore.client.transport.connection import TcpConnector
from kvstore.client.transport.frames import ClientProtocol
from kvstore.system.env import TcpNetwork
from kvstore.system.sockets import (
    enable_keepalive,
)
from tests.support.keepalive import has_keepalive


class Endpoint(asyncio.Protocol):
    def __init__(self) -> None:
        self.connected: asyncio.Future[asyncio.BaseTransport] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.connected.set_result(transport)


class Events:
    def __init__(self) -> None:
        self.open: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def on_open(self, channel: Any) -> None:
        self.open.set_result(channel)

    def on_failed(self, reason: str) -> None:
        self.open.set_exception(AssertionError(reason))

    def on_silent(self) -> None: ...

    def on_closed(self, reason: str, code: str) -> None: ...


async def wait_for_keepalive(sock: Any) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while not has_keepalive(sock):
            await asyncio.sleep(0)


async def check_both_ends() -> None:
    """Check `TcpNetwork` and `TcpConnector`, which create all node and client connections."""
    loop = asyncio.get_running_loop()
    network = TcpNetwork(loop)
    accepted: list[Endpoint] = []

    def accept() -> Endpoint:
        accepted.append(Endpoint())
        return accepted[-1]

    listener = await network.listen("127.0.0.1:0", accept)
    peer = Endpoint()
    network.connect(listener.address, lambda: peer, lambda error: pytest.fail(str(error)), PATIENCE_S)
    connector = TcpConnector(loop, lambda: 1)
    events = Events()
    connector.connect(listener.address, events)
    transports = [await peer.connected, await accepted[0].connected]
    channel = await events.open
    assert isinstance(channel, ClientProtocol)
    assert channel._transport is not None
    transports += [channel._transport, await accepted[1].connected]
    for transport in transports:
        await wait_for_keepalive(transport.get_extra_info("socket"))
        transport.close()  # type: ignore[attr-defined]
    await connector.close()
    listener.close()


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_both_ends_of_each_connection_enable_keepalive(new_loop: Any) -> None:
    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(check_both_ends())


def test_closed_or_non_tcp_socket_is_ignored() -> None:
    sock = socket.socket()
    sock.close()
    enable_keepalive(sock)
    left, right = socket.socketpair()
    with left, right:
        enable_keepalive(left)
        assert not left.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
