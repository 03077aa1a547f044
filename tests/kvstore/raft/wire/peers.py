"""Peer transports on a simulated network, and a client that sends them raw frames."""

from __future__ import annotations

import asyncio
import random
import struct

from kvstore.raft.wire import connection as connection_module
from kvstore.raft.wire.connection import Identity
from kvstore.raft.wire.transport import Transport
from kvstore.system.env import Environment, SystemFiles
from tests.support.fakes.network import FakeNetwork, VirtualTime, run

FRAME_BYTES_MAX = 64 * 1024
PREFIX = b"kvpeer" + struct.pack(">H", connection_module.PROTOCOL_VERSION)


class Node:
    """A transport, with a handler that records its calls."""

    def __init__(
        self, world: World, name: str, *, cluster_id: str = "c", node_id: str | None = None, address: str | None = None
    ) -> None:
        self.name = name
        self.node_id = node_id or f"id-{name}"
        self.events: list[tuple[str, str]] = []
        self.bodies: list[tuple[str, bytes]] = []
        self.rejections: dict[str, tuple[str, str]] = {}
        self.lines: list[tuple[str, dict[str, object]]] = []
        env = Environment(world.time, random.Random(1), world.time, world.network.host(name), SystemFiles())
        self.transport = Transport(
            env,
            Identity(cluster_id, name, self.node_id),
            address or f"{name}:1",
            self,
            self,
            self,
            queue_bytes_max=4 * FRAME_BYTES_MAX,
            frame_bytes_max=FRAME_BYTES_MAX,
        )
        run(self.transport.start())

    def warning(self, event: str, /, **fields: object) -> None:
        self.lines.append((event, fields))

    info = error = warning

    def accept(self, identity: Identity) -> tuple[str, str] | None:
        return self.rejections.get(identity.name)

    check_peer = accept

    def peer_up(self, name: str) -> None:
        self.events.append(("up", name))

    def peer_down(self, name: str) -> None:
        self.events.append(("down", name))

    def peer_drained(self, name: str) -> None:
        self.events.append(("drained", name))

    def received(self, name: str, body: bytes) -> None:
        self.bodies.append((name, body))


class World:
    def __init__(self) -> None:
        self.time = VirtualTime()
        self.network = FakeNetwork(self.time)
        self.nodes: dict[str, Node] = {}

    def add(self, *names: str) -> list[Node]:
        for name in names:
            self.nodes[name] = Node(self, name)
        return [self.nodes[name] for name in names]

    def connect_all(self) -> None:
        for node in self.nodes.values():
            node.transport.set_peers({name: f"{name}:1" for name in self.nodes if name != node.name})
        self.time.run_until(self.all_connected)

    def all_connected(self) -> bool:
        return all(
            node.transport.connected(other)
            for node in self.nodes.values()
            for other in self.nodes
            if other != node.name
        )


class RawClient(asyncio.Protocol):
    """Connects to a node and sends arbitrary bytes."""

    def __init__(self, world: World, to: str, data: bytes) -> None:
        self.data = data
        self.response = b""
        self.is_closed = False
        world.network.host("stranger").connect(f"{to}:1", lambda: self, self.failed, 1.0)

    def failed(self, error: OSError) -> None:
        raise AssertionError(error)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        transport.write(self.data)

    def data_received(self, data: bytes) -> None:
        self.response += data

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_closed = True


def peer_frame(kind: int, body: bytes) -> bytes:
    return struct.pack(">IB", len(body), kind) + body
