"""The gateway's HTTP listener for health probes and Prometheus.

- `/livez`: 200 while the process is responsive. Restart it if there is no response.
- `/readyz`: 200 while the gateway can use its cluster. Otherwise 503, and clients should use another gateway.
- `/metrics`: the CPU time that each access key has used, and how long it was throttled (`TimeShares`).

Responses reveal no records or secrets, so the port needs neither TLS nor authentication. Each connection serves one
request. At the connection limit the oldest is dropped, so idle connections cannot lock out a probe.
"""

from __future__ import annotations

import asyncio
import re
from collections import defaultdict
from collections.abc import Callable
from typing import cast

from kvstore.shares import TimeShares

# Few probes run concurrently, and each holds a file descriptor.
_CONNECTIONS_MAX = 16
# A probe sends about 150 bytes.
_REQUEST_BYTES_MAX = 4096
# Labels need sanitising, because a cluster without access keys accepts any name.
_UNSAFE_LABEL_CHARS = re.compile(r'[^ -~]|["\\]')
_HEADERS = b"Content-Type: text/plain; version=0.0.4\r\nConnection: close"
_NOT_READY = b"not ready: the gateway cannot use its cluster; see its log for details"


class Probes:
    def __init__(self, is_ready: Callable[[], bool], time_shares: TimeShares) -> None:
        self._time_shares = time_shares
        self._is_ready = is_ready
        self.transports: list[asyncio.Transport] = []
        """Open connections, oldest first."""

    def accept(self) -> asyncio.Protocol:
        return _Probe(self)

    def respond(self, request: bytes) -> bytes:
        if request.startswith(b"GET /readyz ") and not self._is_ready():
            status = b"503 Service Unavailable"
            body = _NOT_READY
        elif request.startswith((b"GET /livez ", b"GET /readyz ")):
            status = b"200 OK"
            body = b"ok"
        elif request.startswith(b"GET /metrics "):
            status, body = b"200 OK", self._metrics()
        else:
            status = b"404 Not Found"
            body = b"this address serves GET /livez, GET /readyz and GET /metrics"
        return b"HTTP/1.1 %b\r\n%b\r\nContent-Length: %d\r\n\r\n%b\n" % (status, _HEADERS, len(body) + 1, body)

    def _metrics(self) -> bytes:
        lines = []
        for metric, field in (
            ("kvstore_key_busy_seconds_total", "used_s"),
            ("kvstore_key_held_seconds_total", "waited_s"),
        ):
            by_key = defaultdict[str, float](float)
            for name, balance in self._time_shares.balances.items():
                by_key[name if isinstance(name, str) else "(not logged in)"] += getattr(balance, field)
            lines.append(f"# TYPE {metric} counter")
            lines += [
                f'{metric}{{key="{_UNSAFE_LABEL_CHARS.sub("?", key)}"}} {seconds}' for key, seconds in by_key.items()
            ]
        return "\n".join(lines).encode()


class _Probe(asyncio.Protocol):
    _transport: asyncio.Transport

    def __init__(self, probes: Probes) -> None:
        self._probes = probes
        self._request = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if len(self._probes.transports) >= _CONNECTIONS_MAX:
            self._probes.transports.pop(0).abort()
        self._probes.transports.append(self._transport)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._transport in self._probes.transports:
            self._probes.transports.remove(self._transport)

    def data_received(self, data: bytes) -> None:
        self._request += data
        if b"\r\n\r\n" in self._request or len(self._request) > _REQUEST_BYTES_MAX:
            self._transport.write(self._probes.respond(self._request))
            self._transport.close()
