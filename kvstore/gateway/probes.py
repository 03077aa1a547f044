"""The http listener of a gateway, for the probes of an orchestrator.

- `/livez`: 200 while this process answers. If there is no answer, restart it.
- `/readyz`: 200 while the gateway can use its cluster. Otherwise 503, and clients should use another gateway.

The answers tell nothing else, so the port needs neither TLS nor an access key. Each connection gets one answer. If
there are too many, the oldest one makes room. So idle connections cannot keep out a probe.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import cast

# A few probes at a time. Each holds one descriptor.
_CONNECTIONS_MAX = 16
# A probe sends about 150 bytes.
_REQUEST_BYTES_MAX = 4096
_NOT_READY = b"not ready: the gateway cannot use its cluster; its log says why"


class Probes:
    def __init__(self, is_ready: Callable[[], bool]) -> None:
        self._is_ready = is_ready
        self.open: list[asyncio.Transport] = []
        """The connections, oldest first."""

    def accept(self) -> asyncio.Protocol:
        return _Probe(self)

    def answer(self, request: bytes) -> bytes:
        """Return the answer to the head of a request."""
        if request.startswith(b"GET /readyz ") and not self._is_ready():
            status, text = b"503 Service Unavailable", _NOT_READY
        elif request.startswith((b"GET /livez ", b"GET /readyz ")):
            status, text = b"200 OK", b"ok"
        else:
            status, text = b"404 Not Found", b"this address serves GET /livez and GET /readyz"
        return b"HTTP/1.1 %b\r\nContent-Length: %d\r\nConnection: close\r\n\r\n%b\n" % (status, len(text) + 1, text)


class _Probe(asyncio.Protocol):
    _transport: asyncio.Transport

    def __init__(self, probes: Probes) -> None:
        self._probes = probes
        self._request = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if len(self._probes.open) >= _CONNECTIONS_MAX:
            self._probes.open.pop(0).abort()
        self._probes.open.append(self._transport)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._transport in self._probes.open:
            self._probes.open.remove(self._transport)

    def data_received(self, data: bytes) -> None:
        self._request += data
        if b"\r\n\r\n" in self._request or len(self._request) > _REQUEST_BYTES_MAX:
            self._transport.write(self._probes.answer(self._request))
            self._transport.close()
