"""A native listener with a fake node and its callers, in virtual time."""

from __future__ import annotations

import asyncio
from typing import cast

from msgspec import Raw

from kvstore.protocol import codec, model
from kvstore.server.listeners.native import NativeListener
from kvstore.server.requests.replies import ClientConnection, Reply
from kvstore.shares import ADMINS
from tests.kvstore.server.fakes import RecordingLog, World, time_shares, virtual_environment
from tests.support.fakes.network import FakeNetwork, run

ADDRESS = "127.0.0.1:7421"
DONE_RESULT = Raw(codec.encode_result(model.DoneResult(1)))


class Node:
    """A fake node that replies to `Hello`, and queues other requests until the test responds."""

    def __init__(self, world: World) -> None:
        self.time = time_shares(world)
        self.requests: list[tuple[codec.ClientFrame, Reply, ClientConnection | None]] = []
        self.closed_connections: list[ClientConnection] = []
        self.is_starting = False
        self.next_share_owner = ADMINS

    def share_owner(self, connection: ClientConnection) -> int:
        return self.next_share_owner

    cpu_account = share_owner

    def connection_closed(self, connection: ClientConnection) -> None:
        self.closed_connections.append(connection)

    def handle(self, frame: codec.ClientFrame, reply: Reply, connection: ClientConnection | None = None) -> None:
        if isinstance(frame, codec.Hello):
            if self.is_starting:
                reply(codec.Failure(0, "unavailable", "this node is starting; try again"))
            elif frame.cluster_id not in ("", "ours"):
                reply(codec.Failure(0, "wrong_cluster", "another cluster"))
            else:
                reply(codec.Welcome(frame.id, 1, "ours", "n1", ADDRESS))
        else:
            self.requests.append((frame, reply, connection))

    def respond(self, position: int = 0, result: Raw = DONE_RESULT) -> None:
        frame, reply, _ = self.requests.pop(position)
        reply(codec.Answer(frame.id, result))


class Caller(asyncio.Protocol):
    """The client end of a connection. `read_count` counts the calls to `data_received`."""

    def __init__(self) -> None:
        self.reader = codec.FrameReader()
        self.frames: list[codec.ServerFrame] = []
        self.read_count = 0
        self.is_closed = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self.read_count += 1
        self.frames.extend(codec.decode_server_frame(body) for body in self.reader.feed(data))

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_closed = True

    def send(self, *frames: codec.ClientFrame) -> None:
        self.transport.write(b"".join(codec.encode_frame(frame) for frame in frames))

    def failure(self) -> codec.Failure:
        frame = self.frames[-1]
        assert isinstance(frame, codec.Failure)
        return frame


class Setup:
    def __init__(self) -> None:
        self.world = World()
        self.network = FakeNetwork(self.world)
        self.log = RecordingLog()
        self.node = Node(self.world)
        self.listener = NativeListener(virtual_environment(self.world, self.network.host("n1")), self.node, self.log)
        run(self.listener.start(ADDRESS))

    def connect(self, send_hello: bool = True, host: str = "client") -> Caller:
        caller = Caller()
        self.network.host(host).connect(ADDRESS, lambda: caller, self._failed, 1.0)
        self.world.advance(0.1)
        if send_hello:
            caller.send(codec.Hello(1, codec.PROTOCOL_VERSION))
            self.world.advance(0.1)
            assert isinstance(caller.frames.pop(), codec.Welcome)
            caller.read_count = 0
        return caller

    @staticmethod
    def _failed(error: OSError) -> None:
        raise error

    def invalid_input(self) -> dict[str, int]:
        return dict(self.listener.stats().invalid_input)
