"""Opens TCP connections to `host:port`. The host may be a name that is slow to look up, or that has dead addresses.

Nodes and clients use this. Rules:
- A name is looked up again for each connection, because its address may change. Connections that are opened at the same
  time, or within `FRESH_S` after a look-up, share its result.
- Each look-up has a thread of its own. So a slow one delays neither the loop, nor other names, nor the end of the
  process. (The loop has only a few threads, and a process waits for them when it ends.)
- The time for connecting begins after the look-up. A look-up ends when the system's resolver gives up. The caller may
  stop waiting before.
- All addresses of a name are tried. The next one follows when one fails, or after `NEXT_ADDRESS_S` (Happy Eyeballs, RFC
  8305). The next connection begins with the next address. So an address that accepts connections but never responds is
  soon passed over.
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
# Longer than a handshake between two nodes, but short enough to notice the new address of a restarted node soon.
FRESH_S = 1.0
# A cluster has at most 64 members, so more look-ups at one time are a mistake. Each costs a thread.
LOOK_UPS_MAX = 64
# Names for which the next address is remembered. Beyond this, all names begin with their first address again.
_NAMES_MAX = 1024

# As `socket.getaddrinfo` returns it: family, kind of socket, protocol, canonical name, and the address itself.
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
        """`look_up(host, port)` is called in a thread of its own. Tests pass one that is slow."""
        self._loop = loop
        self._look_up = look_up
        # The look-ups that are under way, and those that ended less than `FRESH_S` ago.
        self._look_ups: dict[tuple[str, int], asyncio.Future[Sequence[AddressInfo] | OSError]] = {}
        self._connections_to = lru_cache(_NAMES_MAX)(lambda _host, _port: itertools.count())

    async def connect(self, factory: Callable[[], asyncio.Protocol], host: str, port: int, timeout_s: float) -> None:
        """Open a connection for the protocol that `factory` makes.

        `timeout_s` is for each address, from its first attempt on. Raises OSError, which is a `TimeoutError` if no
        address responded in time.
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
        # This waits for no peer, and must have no timeout: if it is cancelled after `connection_made`, uvloop closes
        # the connection without `connection_lost`.
        await self._loop.create_connection(factory, sock=connected)
        if not isinstance(self._loop, asyncio.BaseEventLoop):
            # uvloop closes the descriptor itself, but Python's socket object still has its number. Without
            # this, the object would close that number again, when it may belong to another connection.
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
        """Return all addresses of a name, in the order of the system's resolver. Raises OSError."""
        if _is_address(host):  # this needs no look-up
            return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
        response = self._look_ups.get((host, port))
        if response is None:
            response = self._begin(host, port)
        found = await asyncio.shield(response)
        if isinstance(found, OSError):
            raise OSError(found.errno, f"the name {host} cannot be looked up: {found.strerror or found}")
        return found

    def _begin(self, host: str, port: int) -> asyncio.Future[Sequence[AddressInfo] | OSError]:
        if len(self._look_ups) >= LOOK_UPS_MAX:
            raise OSError(errno.EAGAIN, f"{LOOK_UPS_MAX} names are being looked up; try again")
        response: asyncio.Future[Sequence[AddressInfo] | OSError] = self._loop.create_future()

        def look_up() -> None:
            found: Sequence[AddressInfo] | OSError
            try:
                found = self._look_up(host, port)
            except OSError as error:
                found = error
            except Exception as error:  # a UnicodeError if the host cannot be a name
                found = OSError(errno.EINVAL, str(error))
            try:
                self._loop.call_soon_threadsafe(self._resolved, host, port, found)
            except RuntimeError:  # the loop was closed meanwhile, so nobody waits
                return

        try:
            threading.Thread(target=look_up, name=f"look up {host}", daemon=True).start()
        except RuntimeError as error:  # the system has no more threads
            raise OSError(errno.EAGAIN, f"the name {host} cannot be looked up now: {error}") from error
        self._look_ups[host, port] = response
        return response

    def _resolved(self, host: str, port: int, found: Sequence[AddressInfo] | OSError) -> None:
        self._look_ups[host, port].set_result(found)
        if isinstance(found, OSError):
            del self._look_ups[host, port]
        else:
            self._loop.call_later(FRESH_S, self._look_ups.pop, (host, port))


def _close_unused(attempt: asyncio.Task[socket.socket]) -> None:
    """Close a connection that came second: two addresses may respond at the same time."""
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().close()
