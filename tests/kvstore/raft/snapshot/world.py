"""Nodes that only send and receive snapshots, with a simulated network, fake disks and virtual time."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import msgspec

from kvstore.embedded import LibraryLog
from kvstore.protocol.errors import KvError
from kvstore.raft.model.fsm import Checkpoint, EntryKind
from kvstore.raft.snapshot.snapshots import Snapshots, StateDirectory
from kvstore.raft.wire.transport import Identity, Transport
from kvstore.system.env import Environment, Files
from tests.kvstore.raft.fixtures import NullPeerHandler
from tests.support.fakes.files import FaultyFiles
from tests.support.fakes.network import FakeNetwork, VirtualTime, run

META = "META"
MIB = 1024 * 1024


def sample_files(size_bytes: int, seed: int = 1) -> dict[str, bytes]:
    """Return files of various sizes, including an empty one and one larger than a block."""
    rng = random.Random(seed)
    return {
        "000001.sst": rng.randbytes(size_bytes // 2 + 1),
        "000002.sst": rng.randbytes(size_bytes // 3),
        "EMPTY": b"",
        "MANIFEST": rng.randbytes(17),
        "000003.sst": rng.randbytes(size_bytes // 6),
    }


class FileMachine:
    """A state machine whose state is a few files in memory. A checkpoint writes them to the disk."""

    def __init__(self, files: Files, state: dict[str, bytes], index: int, term: int = 1) -> None:
        self.files = files
        self.state = state
        self.applied_index = index
        self.applied_term = term
        self.members = b"members"
        self.checkpoint_count = 0
        self.inspect_error: Exception | None = None

    def apply(self, index: int, term: int, kind: EntryKind, payload: bytes | memoryview) -> Any:
        raise AssertionError("unexpected call to apply()")

    def flush_due(self, share: float = 1.0) -> bool:
        return False

    def is_compacting(self) -> bool:
        return False

    def flush(self) -> int:
        return self.applied_index

    def checkpoint(self, path: str) -> Checkpoint:
        self.checkpoint_count += 1
        checkpoint = Checkpoint(self.applied_index, self.applied_term, self.members)
        self.files.make_dirs(path)
        for name, content in {**self.state, META: msgspec.msgpack.encode(checkpoint)}.items():
            file = self.files.open(f"{path}/{name}", create=True)
            file.write_at(0, [content])
            file.sync()
            file.close()
        self.files.sync_dir(path)
        return checkpoint

    def inspect(self, path: str) -> Checkpoint:
        if self.inspect_error is not None:
            raise self.inspect_error
        return msgspec.msgpack.decode(self.files.read(f"{path}/{META}"), type=Checkpoint)

    def restore(self, path: str) -> None:
        checkpoint = self.inspect(path)
        self.applied_index, self.applied_term, self.members = checkpoint
        self.state = {name: self.files.read(f"{path}/{name}") for name in self.files.list_dir(path) if name != META}

    def close(self) -> None:
        pass


class Node(NullPeerHandler):
    def __init__(self, world: World, name: str, state: dict[str, bytes], index: int, bytes_per_s: int) -> None:
        self.name = name
        self.time = world.time
        self.files = FaultyFiles()
        self.files.make_dirs("data")
        env = Environment(world.time, random.Random(name), world.time, world.network.host(name), self.files)
        self.machine = FileMachine(self.files, state, index)
        self.directory = StateDirectory(self.files, "data/state")
        self.machine.checkpoint(self.directory.current())
        self.machine.checkpoint_count = 0
        self.offers: list[tuple[str, Checkpoint]] = []
        self.received_snapshots: list[tuple[str, Checkpoint]] = []
        self.bodies: list[tuple[float, bytes]] = []
        self.offer_error: KvError | None = None
        self.install_error: KvError | None = None
        self.deferred_installs: list[Callable[[], None]] | None = None
        self.results: dict[str, tuple[KvError | None, Checkpoint | None]] = {}
        self.transport = Transport(env, Identity("c", name, f"id-{name}"), f"{name}:1", self, self, LibraryLog())
        self.snapshots = Snapshots(
            env, self.machine, self.directory, self.transport, LibraryLog(), bytes_per_s=bytes_per_s
        )
        self.snapshots.receiver.handler = self
        run(self.transport.start())

    def received(self, name: str, body: bytes) -> None:
        self.bodies.append((self.time.now_s, body))

    def snapshot_offered(self, peer: str, checkpoint: Checkpoint) -> KvError | None:
        self.offers.append((peer, checkpoint))
        return self.offer_error

    def is_snapshot_redundant(self, checkpoint: Checkpoint) -> bool:
        return self.machine.applied_index >= checkpoint.index

    def snapshot_received(
        self, peer: str, checkpoint: Checkpoint, path: str, finish: Callable[[KvError | None], None]
    ) -> None:
        self.received_snapshots.append((peer, checkpoint))

        def install() -> None:
            if self.install_error is None:
                self.machine.restore(path)
                self.directory.switch(path)
            finish(self.install_error)

        if self.deferred_installs is not None:
            self.deferred_installs.append(install)
        else:
            install()

    def send(self, peer: str) -> None:
        self.results.pop(peer, None)
        self.snapshots.send(peer, lambda error, checkpoint: self.results.__setitem__(peer, (error, checkpoint)))

    def state_names(self) -> list[str]:
        return self.files.list_dir("data/state")


class World:
    def __init__(self, *names: str, size_bytes: int = 3 * MIB, bytes_per_s: int = 1000 * MIB) -> None:
        self.time = VirtualTime()
        self.network = FakeNetwork(self.time)
        self.nodes = {name: Node(self, name, {"old": b"old"}, index=7, bytes_per_s=bytes_per_s) for name in names}
        sender = self.nodes["n1"].machine
        sender.state = sample_files(size_bytes)
        sender.applied_index = 100
        for node in self.nodes.values():
            node.transport.set_peers({name: f"{name}:1" for name in names if name != node.name})
        self.time.run_until(
            lambda: all(
                node.transport.connected(other) for node in self.nodes.values() for other in names if other != node.name
            )
        )

    def run_until_sent(self, peer: str, within_s: float = 30.0) -> KvError | None:
        """Wait for n1's transfer to `peer` to finish and be cleaned up. Return its error, if any."""
        sender = self.nodes["n1"]
        self.time.run_until(lambda: peer in sender.results, within_s)
        error, checkpoint = sender.results[peer]
        assert (error is None) == (checkpoint is not None)
        assert peer not in sender.snapshots._recipients
        self.time.advance(0.1)
        return error

    def stop(self) -> None:
        for node in self.nodes.values():
            node.snapshots.stop()
            node.transport.stop()
        self.time.advance(5)
        assert not self.network.streams
