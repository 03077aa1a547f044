"""Floods of clients that stop sending or reading.

These tests change the firewall, so `test_stalled_clients.py` runs them in a network namespace.
"""

from __future__ import annotations

import asyncio
import socket
import subprocess
import time
from contextlib import ExitStack, suppress

import pytest

from bench.rig.patience import PATIENCE_S
from tests.services.pages.serving.front_door import ATTACKER, SCALE, FrontDoor, door, limit_connections

__all__ = ["door"]

_CONNECTIONS_MAX = 320
_BURST_CONNECTIONS = 640
_CONNECTIONS_PER_S = 32
_HEADERS = f"HTTP/1.1\r\nHost: 127.0.0.1\r\nCookie: a={'x' * 7000}\r\n"
_FORM_PATHS = ("/products/a-cup", "/checkout", "/queue/add", "/api/orders/v1/orders", "/api/users/v1/sessions")
_STALLED_REQUESTS = {
    "headers": [f"GET / {_HEADERS}"],
    "bodies": [
        f"POST {path} {_HEADERS}Content-Type: application/json\r\n{rest}"
        for path in _FORM_PATHS
        for rest in ("Content-Length: 99999\r\n\r\n" + "x" * 99_000, "Transfer-Encoding: chunked\r\n\r\n")
    ],
    "responses": [f"GET {path} {_HEADERS}\r\n" * 10 for path in ("/", "/api/orders/openapi.json")],
    "uploads": [f"POST /staff/import {_HEADERS}Content-Length: 60000000\r\n\r\n" + "x" * 10**6],
}


@pytest.mark.parametrize("kind", _STALLED_REQUESTS)
async def test_guests_can_buy(door: FrontDoor, kind: str) -> None:
    limit_connections(door.url.port)
    requests = [request.encode() for request in _STALLED_REQUESTS[kind]]
    for number in range(1000 * SCALE):
        client = door.stack.enter_context(socket.socket())
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
        client.setblocking(False)
        client.bind((ATTACKER, 0))
        with suppress(ConnectionError):  # rejected by the firewall or the proxy
            await asyncio.get_running_loop().sock_connect(client, (door.url.host, door.url.port))
            client.send(requests[number % len(requests)])
    await door.assert_guests_can_buy()
    print(f"{door.proxy.name}, stalled {kind}: {door.proxy_peak_bytes() / 2**20:.0f} MiB")


def test_firewall_limits_each_client_except_trusted_proxies() -> None:
    def count_accepted(source: str) -> int:
        count = 0
        for _ in range(_CONNECTIONS_MAX + 1):
            with suppress(ConnectionRefusedError):
                stack.enter_context(socket.create_connection((source, 443), source_address=(source, 0)))
                count += 1
        return count

    ipv6_counts = {
        "fd00::1": _CONNECTIONS_MAX,
        "fd00::2": 0,
        "fd00:0:0:ff::1": 0,
        "fd00:0:0:100::1": _CONNECTIONS_MAX,
        "fd01::1": _CONNECTIONS_MAX + 1,
    }
    counts = {ATTACKER: _CONNECTIONS_MAX, "127.9.0.1": _CONNECTIONS_MAX + 1, **ipv6_counts}
    limit_connections(443, "127.9.0.0/16", "fd01::/16")
    for address in ipv6_counts:
        subprocess.run(["ip", "address", "add", address, "dev", "lo", "nodad"], check=True)
    with ExitStack() as stack:
        stack.enter_context(socket.create_server(("", 443), family=socket.AF_INET6, dualstack_ipv6=True, backlog=4096))
        assert {source: count_accepted(source) for source in counts} == counts


def test_firewall_limits_the_connection_rate_except_for_trusted_proxies() -> None:
    attempts = 3 * _BURST_CONNECTIONS

    def count_until_dropped(*sources: str) -> int:
        for count in range(attempts):
            source = sources[count % len(sources)]
            try:  # TCP retries a dropped attempt after 1 s
                with socket.create_connection((source, 443), timeout=0.3, source_address=(source, 0)):
                    server.accept()[0].close()
            except TimeoutError:
                return count
        return attempts

    limit_connections(443, "127.8.0.0/16", "fd03::/16")
    for address in ("fd02::1", "fd02:0:0:ff::1", "fd02:0:0:100::1", "fd03::1"):
        subprocess.run(["ip", "address", "add", address, "dev", "lo", "nodad"], check=True)
    with socket.create_server(("", 443), family=socket.AF_INET6, dualstack_ipv6=True) as server:
        for client in (["127.67.0.1"], ["127.67.0.2"], ["fd02::1", "fd02:0:0:ff::1"], ["fd02:0:0:100::1"]):
            started_at = time.monotonic()
            count = count_until_dropped(*client)
            refill = _CONNECTIONS_PER_S * (time.monotonic() - started_at)
            assert _BURST_CONNECTIONS <= count <= _BURST_CONNECTIONS + refill, client
            socket.create_connection((client[0], 443), PATIENCE_S, (client[0], 0)).close()  # it is not banned
            server.accept()[0].close()
        assert count_until_dropped("127.8.0.1") == attempts
        assert count_until_dropped("fd03::1") == attempts
