"""Opens TCP connections for nodes and clients, coping with slow DNS and dead addresses.

- Names are resolved for every connection, because addresses may change. Connections opened during a lookup, or within
  `FRESH_S` of it, share its result.
- Each lookup runs in its own daemon thread, so a slow one does not delay the loop, other lookups or process exit. (The
  loop's executor has few threads, and is joined at exit.)
- The connect timeout starts after the lookup. A lookup runs until the system resolver gives up, although the caller may
  stop waiting earlier.
- All of a name's addresses are tried, moving on after a failure or after `NEXT_ADDRESS_S` (Happy Eyeballs, RFC 8305).
  Successive connections rotate through the addresses, so one that accepts connections but never responds is soon
  bypassed.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import socket
import threading
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

from kvstore.system.sockets import keep_alive

# RFC 8305, section 5: 250 ms is the recommended delay between two attempts.
NEXT_ADDRESS_S = 0.25
# Longer than a peer handshake, but short enough to pick up a restarted node's new address quickly.
FRESH_S = 1.0
# Each lookup uses a thread. A cluster has at most 64 members, so more concurrent lookups indicate a mistake.
LOOK_UPS_MAX = 64
# The number of names whose rotation is remembered. An evicted name restarts at its first address.
_NAMES_MAX = 1024

# As returned by `socket.getaddrinfo`: (family, type, proto, canonname, sockaddr).
AddressInfo = tuple[int, int, int, str, Any]
LookUp = Callable[[str, int], Sequence[AddressInfo]]


def _look_up(host: str, port: int) -> Sequence[AddressInfo]:
    return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)


def _is_address(host: str) -> bool:
    for family in (socket.AF_INET, socket.AF_INET6):
        try:
            socket.inet_pton(family, host.partition("%")[0])
        except (OSError, ValueError):
            continue
        return True
    return False


class Dialler:
    """Opens connections on one event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, look_up: LookUp = _look_up) -> None:
        """`resolver(host, port)` is called in a separate thread. Tests can substitute a slow one."""
        self._loop = loop
        self._look_up = look_up
        # Lookups that are in flight, or succeeded less than `FRESH_S` ago.
        self._look_ups: dict[tuple[str, int], asyncio.Future[Sequence[AddressInfo] | OSError]] = {}
        self._connections_to = lru_cache(_NAMES_MAX)(lambda _host, _port: itertools.count())

    async def connect(self, factory: Callable[[], asyncio.Protocol], host: str, port: int, timeout_s: float) -> None:
        """Open a connection for the protocol that `factory` creates.

        Each address gets at least `timeout_s`. Raises OSError, or its subclass `TimeoutError` if no address responds in
        time.
        """
        addresses = await self.addresses(host, port)
        if len(addresses) > 1:
            at = next(self._connections_to(host, port)) % len(addresses)
            addresses = [*addresses[at:], *addresses[:at]]
        try:
            async with asyncio.timeout(timeout_s + NEXT_ADDRESS_S * (len(addresses) - 1)):
                connected = await self._first_connected(addresses)
        except TimeoutError as error:
            raise TimeoutError(errno.ETIMEDOUT, f"no response within {timeout_s:g} s") from error
        # This does not wait for the peer, and must not have a timeout: if it is cancelled after `connection_made`,
        # uvloop closes the connection without calling `connection_lost`.
        await self._loop.create_connection(factory, sock=connected)
        if not isinstance(self._loop, asyncio.BaseEventLoop):
            # uvloop closes the descriptor itself. Detach it so that the socket object does not close it a second time,
            # when it may belong to another connection.
            connected.detach()

    async def _first_connected(self, addresses: Sequence[AddressInfo]) -> socket.socket:
        """Return a socket that is connected to one of the addresses. Raises the last OSError if all fail."""
        waiting = list(reversed(addresses))
        attempts: set[asyncio.Task[socket.socket]] = set()
        try:
            while True:
                if waiting:
                    attempts.add(self._loop.create_task(self._connected(waiting.pop())))
                ended, attempts = await asyncio.wait(
                    attempts, timeout=NEXT_ADDRESS_S if waiting else None, return_when=asyncio.FIRST_COMPLETED
                )
                for attempt in ended:
                    if attempt.exception() is None:
                        attempts |= ended - {attempt}
                        return attempt.result()
                if not waiting and not attempts:
                    return ended.pop().result()  # all have failed, so this raises
        finally:
            for attempt in attempts:
                attempt.add_done_callback(_close_unused)
                attempt.cancel()

    async def _connected(self, address: AddressInfo) -> socket.socket:
        family, kind, protocol, _, where = address
        opened = socket.socket(family, kind, protocol)
        try:
            opened.setblocking(False)
            keep_alive(opened)
            await self._loop.sock_connect(opened, where)
        except BaseException as error:
            opened.close()
            if isinstance(error, RuntimeError):  # uvloop raises it where asyncio raises OSError
                raise OSError(errno.EINVAL, str(error)) from error
            raise
        return opened

    async def addresses(self, host: str, port: int) -> Sequence[AddressInfo]:
        """Return all addresses of `host`, in resolver order. Raises OSError."""
        if _is_address(host):
            return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
        response = self._look_ups.get((host, port))
        if response is None:
            response = self._begin(host, port)
        found = await asyncio.shield(response)
        if isinstance(found, OSError):
            raise OSError(found.errno, f"the name {host} cannot be resolved: {found.strerror or found}")
        return found

    def _begin(self, host: str, port: int) -> asyncio.Future[Sequence[AddressInfo] | OSError]:
        if len(self._look_ups) >= LOOK_UPS_MAX:
            raise OSError(errno.EAGAIN, f"{LOOK_UPS_MAX} names are already being resolved; try again")
        response: asyncio.Future[Sequence[AddressInfo] | OSError] = self._loop.create_future()

        def look_up() -> None:
            found: Sequence[AddressInfo] | OSError
            try:
                found = self._look_up(host, port)
            except OSError as error:
                found = error
            except Exception as error:  # an invalid host name raises UnicodeError
                found = OSError(errno.EINVAL, str(error))
            try:
                self._loop.call_soon_threadsafe(self._resolved, host, port, found)
            except RuntimeError:  # the loop has since been closed
                return

        try:
            threading.Thread(target=look_up, name=f"look up {host}", daemon=True).start()
        except RuntimeError as error:  # out of threads
            raise OSError(errno.EAGAIN, f"the name {host} cannot be resolved right now: {error}") from error
        self._look_ups[host, port] = response
        return response

    def _resolved(self, host: str, port: int, found: Sequence[AddressInfo] | OSError) -> None:
        self._look_ups[host, port].set_result(found)
        if isinstance(found, OSError):
            del self._look_ups[host, port]
        else:
            self._loop.call_later(FRESH_S, self._look_ups.pop, (host, port))


def _close_unused(attempt: asyncio.Task[socket.socket]) -> None:
    """Close the socket of an attempt that succeeded but lost the race."""
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().close()
