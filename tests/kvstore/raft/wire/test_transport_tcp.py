"""Peer connections on real loopback sockets, which must behave as they do on the simulated network."""

from __future__ import annotations

import asyncio
import random
import socket
import threading
import time
from collections.abc import AsyncIterator, Sequence

import pytest

from bench.rig.patience import PATIENCE_S, until
from kvstore.embedded import LibraryLog
from kvstore.protocol.errors import StartupError
from kvstore.raft.wire.transport import HANDSHAKE_GRACE_S, Identity, Transport
from kvstore.system.dialling import AddressInfo, Dialler
from kvstore.system.env import Environment, LoopScheduler, SystemClock, SystemFiles, TcpNetwork
from tests.kvstore.raft.fixtures import NullPeerHandler


class Node(NullPeerHandler):
    def __init__(self, env: Environment, name: str, address: str = "127.0.0.1:0") -> None:
        self.name = name
        self.up_events: list[str] = []
        self.down_events: list[str] = []
        self.drain_count = 0
        self.bodies: list[bytes] = []
        self.transport = Transport(env, Identity("c", name, f"id-{name}"), address, self, self, LibraryLog())

    def peer_up(self, name: str) -> None:
        self.up_events.append(name)

    def peer_down(self, name: str) -> None:
        self.down_events.append(name)

    def peer_drained(self, name: str) -> None:
        self.drain_count += 1

    def received(self, name: str, body: bytes) -> None:
        self.bodies.append(body)


@pytest.fixture
async def env() -> AsyncIterator[Environment]:
    loop = asyncio.get_running_loop()
    scheduler = LoopScheduler(loop)
    yield Environment(SystemClock(), random.SystemRandom(), scheduler, TcpNetwork(loop), SystemFiles())
    scheduler.close()


@pytest.fixture
async def pair(env: Environment) -> AsyncIterator[tuple[Node, Node]]:
    first = Node(env, "n1")
    second = Node(env, "n2")
    await first.transport.start()
    await second.transport.start()
    first.transport.set_peers({"n2": second.transport.address})
    second.transport.set_peers({"n1": first.transport.address})
    await until(lambda: first.up_events and second.up_events)
    yield first, second
    first.transport.stop()
    second.transport.stop()
    await until(lambda: not first.transport._connections and not second.transport._connections)


async def test_bodies_of_all_sizes_arrive_in_order(pair: tuple[Node, Node]) -> None:
    first, second = pair
    sizes = [0, 1, 200, 65_536, 8 * 1024 * 1024, 3, 1_600_000, 17]
    sent = [bytes([number + 1]) * size for number, size in enumerate(sizes)]
    for body in sent:
        assert first.transport.send("n2", body)
        second.transport.send("n1", b"back")
    await until(lambda: len(second.bodies) == len(sent) and len(first.bodies) == len(sent))
    assert second.bodies == sent


async def test_full_queue_rejects_messages_until_drained(pair: tuple[Node, Node]) -> None:
    first, second = pair
    body = b"x" * 1_000_000
    accepted = 0
    while first.transport.send("n2", body):
        accepted += 1
        assert accepted <= 16
    await until(lambda: first.drain_count)
    assert first.transport.send("n2", b"more")
    await until(lambda: len(second.bodies) == accepted + 1)


async def test_peer_restarted_on_same_port_is_reconnected(env: Environment, pair: tuple[Node, Node]) -> None:
    first, second = pair
    address = second.transport.address
    second.transport.stop()
    await until(lambda: first.down_events == ["n2"])
    assert not first.transport.send("n2", b"x")
    restarted = Node(env, "n2", address)
    await restarted.transport.start()
    await until(lambda: first.up_events == ["n2", "n2"])
    assert first.transport.send("n2", b"back")
    await until(lambda: restarted.bodies == [b"back"])
    restarted.transport.stop()
    await until(lambda: not restarted.transport._connections)


@pytest.mark.integration
async def test_peers_connect_despite_slow_dns(env: Environment) -> None:
    """Both lookups outlast the handshake grace period and finish together. A third name never resolves."""
    loop = asyncio.get_running_loop()
    unblock = threading.Event()
    looked_up: list[str] = []

    def look_up(host: str, port: int) -> Sequence[AddressInfo]:
        looked_up.append(host)
        if host == "never":
            unblock.wait(PATIENCE_S)
        time.sleep(2 * HANDSHAKE_GRACE_S)
        return socket.getaddrinfo("127.0.0.1", port, type=socket.SOCK_STREAM)

    nodes = []
    for name in ("n1", "n2"):
        network = TcpNetwork(loop, Dialler(loop, look_up))
        node_env = Environment(env.clock, env.rng, env.scheduler, network, env.files)
        nodes.append(Node(node_env, name))
        await nodes[-1].transport.start()
    first, second = nodes
    ports = [node.transport.address.rpartition(":")[2] for node in nodes]
    first.transport.set_peers({"n3": "never:1", "n2": f"two:{ports[1]}"})
    second.transport.set_peers({"n3": "never:1", "n1": f"one:{ports[0]}"})
    await until(lambda: first.transport.connected("n2") and second.transport.connected("n1"))
    assert len(looked_up) <= 6, looked_up
    unblock.set()
    for node in nodes:
        node.transport.stop()
    await until(lambda: not any(node.transport._connections for node in nodes))


async def test_http_request_to_peer_port_is_rejected(pair: tuple[Node, Node]) -> None:
    first, _ = pair
    host, port = first.transport.address.split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(b"GET / HTTP/1.1\r\n\r\n")
    assert b"frame_too_large" in await reader.read()
    writer.close()
    await writer.wait_closed()
    assert first.transport.refused == {"frame_too_large": 1}
    assert first.transport.connected("n2")


async def test_unusable_listen_address_raises_startup_error(env: Environment, pair: tuple[Node, Node]) -> None:
    first, _ = pair
    for address, code in (
        (first.transport.address, "address_in_use"),
        ("192.0.2.1:1", "startup_failed"),
        ("nonsense", "startup_failed"),
    ):
        with pytest.raises(StartupError) as caught:
            await Node(env, "n3", address).transport.start()
        assert caught.value.code == code
