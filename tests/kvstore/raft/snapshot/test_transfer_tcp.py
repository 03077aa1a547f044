"""Snapshots over real sockets, on real files, with real threads."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from bench.rig.patience import until
from kvstore.embedded import LibraryLog
from kvstore.protocol.errors import KvError
from kvstore.raft.model.fsm import Checkpoint
from kvstore.raft.snapshot.snapshots import Snapshots, StateDirectory
from kvstore.raft.wire.transport import Identity, Transport
from kvstore.system.env import Environment, LoopScheduler, SystemClock, SystemFiles, TcpNetwork
from tests.kvstore.raft.fixtures import NullPeerHandler
from tests.kvstore.raft.snapshot.world import MIB, FileMachine, sample_files


class Node(NullPeerHandler):
    def __init__(self, env: Environment, name: str, data: Path, state: dict[str, bytes]) -> None:
        self.name = name
        self.data = data / name
        self.connected_peers: set[str] = set()
        self.machine = FileMachine(env.files, state, index=len(state))
        self.directory = StateDirectory(env.files, str(self.data / "state"))
        self.machine.checkpoint(self.directory.current())
        self.transport = Transport(env, Identity("c", name, f"id-{name}"), "127.0.0.1:0", self, self, LibraryLog())
        self.snapshots = Snapshots(env, self.machine, self.directory, self.transport, LibraryLog())
        self.snapshots.receiver.handler = self

    def peer_up(self, name: str) -> None:
        self.connected_peers.add(name)

    def snapshot_offered(self, peer: str, checkpoint: Checkpoint) -> KvError | None:
        return None

    def is_snapshot_redundant(self, checkpoint: Checkpoint) -> bool:
        return False

    def snapshot_received(
        self, peer: str, checkpoint: Checkpoint, path: str, finish: Callable[[KvError | None], None]
    ) -> None:
        self.machine.restore(path)
        self.directory.switch(path)
        finish(None)

    def state_names(self) -> list[str]:
        return sorted(path.name for path in (self.data / "state").iterdir())


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[tuple[Node, Node]]:
    loop = asyncio.get_running_loop()
    scheduler = LoopScheduler(loop)
    env = Environment(SystemClock(), random.SystemRandom(), scheduler, TcpNetwork(loop), SystemFiles())
    nodes = Node(env, "n1", tmp_path, sample_files(20 * MIB)), Node(env, "n2", tmp_path, {"old": b"old"})
    for node in nodes:
        await node.transport.start()
    for node, other in zip(nodes, reversed(nodes), strict=True):
        node.transport.set_peers({other.name: other.transport.address})
    await until(lambda: all(node.connected_peers for node in nodes))
    yield nodes
    for node in nodes:
        await node.snapshots.finish()
        node.transport.stop()
    await until(lambda: not any(node.transport._connections for node in nodes))
    scheduler.close()


async def test_snapshot_completes_despite_broken_connections(pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    results: list[tuple[KvError | None, Checkpoint | None]] = []
    sender.snapshots.send("n2", lambda *result: results.append(result))
    for fraction in (0.2, 0.6):

        def has_received_fraction(fraction: float = fraction) -> bool:
            partial = receiver.snapshots.receiver._transfer
            return partial is not None and sum(partial.positions) > fraction * 20 * MIB

        await until(has_received_fraction)
        for connection in list(receiver.transport._streams):
            connection.abort(KvError("broken for the test"))
    await until(lambda: results)
    assert results == [(None, Checkpoint(5, 1, b"members"))]
    assert receiver.machine.state == sender.machine.state
    await until(lambda: receiver.state_names() == ["CURRENT", "state-1"])
    await until(lambda: sender.state_names() == ["CURRENT", "state-0"])


async def test_finish_waits_for_threads(pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    sender.snapshots.send("n2", lambda error, checkpoint: pytest.fail("callback invoked after stop"))
    await until(lambda: receiver.snapshots.receiver._transfer)
    await asyncio.gather(sender.snapshots.finish(), receiver.snapshots.finish())
    assert sender.state_names() == ["CURRENT", "state-0"]
    receiver.directory.sweep()
    assert receiver.state_names() == ["CURRENT", "state-0"]
