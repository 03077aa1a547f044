"""A round-robin TCP load balancer for the shop and the store.

    python -m tests.campaigns.drill.proxy ADDRESS PORT/HEALTH=HOST,HOST …

Each connection is forwarded to the same port on a ready host, where TLS terminates. The proxy polls each host's HEALTH
port every second, as deploy-systemd.md recommends. If a host does not respond at all, its open connections are
aborted so that clients retry. HEALTH_SCHEME=http disables TLS for health checks. Without /HEALTH, every host counts as
ready.
"""

from __future__ import annotations

import asyncio
import os
import sys
from contextlib import suppress

import aiohttp
import uvloop

# A live machine on the same network responds within milliseconds.
_HEALTH_TIMEOUT: aiohttp.ClientTimeout = aiohttp.ClientTimeout(2.0)
_INTERVAL_S = 1.0


class Host:
    def __init__(self, address: str, port: int, health_port: str) -> None:
        self.address = address
        self.port = port
        self._url = f"{os.environ.get('HEALTH_SCHEME', 'https')}://{address}:{health_port}/readyz?exclude=writes"
        self.is_ready = not health_port
        self.connections: set[asyncio.StreamWriter] = set()

    async def watch(self, session: aiohttp.ClientSession) -> None:
        while True:
            try:
                async with session.get(self._url, ssl=False, timeout=_HEALTH_TIMEOUT) as response:
                    self.is_ready = response.status == 200
            except (aiohttp.ClientError, OSError):
                self.is_ready = False
                for writer in self.connections:
                    writer.transport.abort()
            await asyncio.sleep(_INTERVAL_S)


class Route:
    def __init__(self, hosts: list[Host]) -> None:
        self.hosts = hosts

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.hosts.append(self.hosts.pop(0))  # round robin
        for host in [host for host in self.hosts if host.is_ready]:
            with suppress(OSError):
                async with asyncio.timeout(_INTERVAL_S):
                    upstream = await asyncio.open_connection(host.address, host.port)
                writers = {writer, upstream[1]}
                host.connections |= writers
                await asyncio.gather(_copy(reader, upstream[1]), _copy(upstream[0], writer))
                host.connections -= writers
                return
        writer.close()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
    writer.close()


async def main(address: str, *routes: str) -> None:
    async with aiohttp.ClientSession() as session, asyncio.TaskGroup() as group:
        for route in routes:
            ports, _, hosts = route.partition("=")
            port, _, health_port = ports.partition("/")
            backends = [Host(host, int(port), health_port) for host in hosts.split(",")]
            server = await asyncio.start_server(Route(backends).accept, address, int(port))
            group.create_task(server.serve_forever())
            for host in backends if health_port else ():
                group.create_task(host.watch(session))


if __name__ == "__main__":
    uvloop.run(main(*sys.argv[1:]))
