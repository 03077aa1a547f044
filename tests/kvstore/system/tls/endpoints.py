"""A TLS listener and its clients on a simulated network."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any, cast

from kvstore.protocol.errors import KvError
from kvstore.system.env import Environment, SystemFiles, connect, listen
from kvstore.system.tls.transport import Tls
from tests.support.fakes.network import FakeNetwork, VirtualTime, run

PLAIN_RESPONSE = b"use TLS"


class Endpoint(asyncio.Protocol):
    def __init__(self) -> None:
        self.stream: Any = None
        self.received = b""
        self.disconnects: list[Exception | None] = []
        self.flow_control_events: list[str] = []
        self.eof_count = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.stream = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self.received += data

    def connection_lost(self, exc: Exception | None) -> None:
        self.disconnects.append(exc)

    def eof_received(self) -> None:
        self.eof_count += 1

    def pause_writing(self) -> None:
        self.flow_control_events.append("pause")

    def resume_writing(self) -> None:
        self.flow_control_events.append("resume")


class TlsWorld:
    """A simulated network with a listener at `server:1`."""

    def __init__(self, tls: Tls | None, capacity: int = 100) -> None:
        self.time = VirtualTime()
        self.network = FakeNetwork(self.time)
        self.accepted: list[Endpoint] = []
        self.endpoint_factory: Callable[[], Endpoint] = Endpoint
        self.rejections: list[str] = []
        self.capacity = capacity
        self.listener = run(
            listen(
                self.env("server", tls),
                "server:1",
                self._accept,
                self._on_rejected,
                PLAIN_RESPONSE,
                lambda: self.capacity,
            )
        )

    def env(self, host: str, tls: Tls | None) -> Environment:
        return Environment(self.time, random.Random(1), self.time, self.network.host(host), SystemFiles(), tls=tls)

    def _accept(self) -> Endpoint:
        self.accepted.append(self.endpoint_factory())
        return self.accepted[-1]

    def _on_rejected(self, peer: str, error: KvError) -> None:
        self.rejections.append(error.code)

    def dial(self, tls: Tls | None) -> tuple[Endpoint, list[str]]:
        """Connect, and return the client's endpoint and a list that collects connection errors."""
        end = Endpoint()
        errors = list[str]()

        def fail(error: OSError | KvError) -> None:
            errors.append(error.code if isinstance(error, KvError) else str(error))

        connect(self.env("client", tls), "server:1", lambda: end, fail, 1.0)
        self.time.advance(0.1)
        return end, errors
