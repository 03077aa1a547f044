"""Peer transports on a simulated network that authenticate each other with certificates."""

from __future__ import annotations

import random
from typing import Any

from kvstore.raft.wire.transport import Identity, Transport
from kvstore.system.env import Environment, SystemFiles
from kvstore.system.tls.transport import Tls
from tests.kvstore.raft.fixtures import NullPeerHandler
from tests.support.fakes.network import FakeNetwork, VirtualTime, run


class Node(NullPeerHandler):
    def __init__(self, cluster: Cluster, name: str, tls: Tls | None) -> None:
        self.name = name
        self.connected_peers: set[str] = set()
        self.inbox: list[tuple[str, bytes]] = []
        self.lines: list[dict[str, Any]] = []
        env = Environment(
            cluster.time, random.Random(1), cluster.time, cluster.network.host(name), SystemFiles(), tls=tls
        )
        self.transport = Transport(env, Identity("c", name, f"id-{name}"), f"{name}:1", self, self, log=self)
        run(self.transport.start())
        self.transport.set_peers({other: f"{other}:1" for other in cluster.names if other != name})

    def peer_up(self, name: str) -> None:
        self.connected_peers.add(name)

    def peer_down(self, name: str) -> None:
        self.connected_peers.discard(name)

    def received(self, name: str, body: bytes) -> None:
        self.inbox.append((name, body))

    def warning(self, event: str, /, **fields: Any) -> None:
        self.lines.append(fields)

    info = error = warning


class Cluster:
    def __init__(self, *names: str) -> None:
        self.names = names
        self.time = VirtualTime()
        self.network = FakeNetwork(self.time)
        self.nodes: dict[str, Node] = {}

    def start(self, name: str, tls: Tls | None) -> Node:
        """Start a node, or restart it with other certificates."""
        if name in self.nodes:
            self.nodes[name].transport.stop()
            self.time.advance(0.1)
        self.nodes[name] = Node(self, name, tls)
        return self.nodes[name]

    def is_fully_connected(self) -> bool:
        return all(len(node.connected_peers) == len(self.names) - 1 for node in self.nodes.values())
