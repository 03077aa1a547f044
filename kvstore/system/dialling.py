"""Opens TCP connections for nodes and clients, coping with slow DNS and dead addresses.

- Names are resolved for every connection, because addresses may change. Connections opened during a lookup, or within
  `LOOKUP_TTL_S` of it, share its result.
- Each lookup runs in its own daemon thread, so a slow one does not delay the loop, other lookups or process exit. (The
  loop's executor has few threads, and is joined at exit.)
- The connect timeout starts after the lookup. A lookup runs until the system resolver gives up, although the caller may
  stop waiting earlier.
- All of a name's addresses are tried, moving on after a failure or after `ATTEMPT_DELAY_S` (Happy Eyeballs, RFC 8305).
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

from kvstore.system.cancellation import clean_up
from kvstore.system.sockets import enable_keepalive

# RFC 8305, section 5: 250 ms is the recommended delay between two attempts.
ATTEMPT_DELAY_S = 0.25
# Longer than a peer handshake, but short enough to pick up a restarted node's new address quickly.
LOOKUP_TTL_S = 1.0
# Each lookup uses a thread. A cluster has at most 64 members, so more concurrent lookups indicate a mistake.
LOOKUPS_MAX = 64
# The number of names whose rotation is remembered. An evicted name restarts at its first address.
_NAMES_MAX = 1024

# As returned by `socket.getaddrinfo`: (family, type, proto, canonname, sockaddr).
AddressInfo = tuple[int, int, int, str, Any]
Resolver = Callable[[str, int], Sequence[AddressInfo]]


def _system_resolver(host: str, port: int) -> Sequence[AddressInfo]:
    return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)


def _is_ip_address(host: str) -> bool:
    for family in (socket.AF_INET, socket.AF_INET6):
        try:
            socket.inet_pton(family, host.partition("%")[0])
        except (OSError, ValueError):
            continue
        return True
    return False


class Dialler:
    def __init__(self, loop: asyncio.AbstractEventLoop, resolver: Resolver = _system_resolver) -> None:
        """`resolver(host, port)` is called in a separate thread. Tests can substitute a slow one."""
        self._loop = loop
        self._resolver = resolver
        # Lookups that are in flight, or succeeded less than `LOOKUP_TTL_S` ago.
        self._lookups: dict[tuple[str, int], asyncio.Future[Sequence[AddressInfo] | OSError]] = {}
        self._connection_counter = lru_cache(_NAMES_MAX)(lambda _host, _port: itertools.count())

    async def connect(self, factory: Callable[[], asyncio.Protocol], host: str, port: int, timeout_s: float) -> None:
        """Open a connection for the protocol that `factory` creates.

        Each address gets at least `timeout_s`. Raises OSError, or its subclass `TimeoutError` if no address responds in
        time. If the call is cancelled but `factory` has run, the connection is open, and the caller must close it.
        """
        addresses = await self.addresses(host, port)
        if len(addresses) > 1:
            offset = next(self._connection_counter(host, port)) % len(addresses)
            addresses = [*addresses[offset:], *addresses[:offset]]
        try:
            async with asyncio.timeout(timeout_s + ATTEMPT_DELAY_S * (len(addresses) - 1)):
                sock = await self._connect_any(addresses)
        except TimeoutError as error:
            raise TimeoutError(errno.ETIMEDOUT, f"no response within {timeout_s:g} s") from error
        # This does not wait for the peer, and must not be cancelled or time out: uvloop would close the connection
        # without calling `connection_lost`, even after `connection_made`.
        await clean_up(self._create_transport(factory, sock))

    async def _create_transport(self, factory: Callable[[], asyncio.Protocol], sock: socket.socket) -> None:
        await self._loop.create_connection(factory, sock=sock)
        if not isinstance(self._loop, asyncio.BaseEventLoop):
            # uvloop closes the descriptor itself. Detach it so that the socket object does not close it a second time,
            # when it may belong to another connection.
            sock.detach()

    async def _connect_any(self, addresses: Sequence[AddressInfo]) -> socket.socket:
        """Return a socket that is connected to one of the addresses. Raises the last OSError if all fail."""
        untried = list(reversed(addresses))
        attempts: set[asyncio.Task[socket.socket]] = set()
        try:
            while True:
                if untried:
                    attempts.add(self._loop.create_task(self._connect_socket(untried.pop())))
                done, attempts = await asyncio.wait(
                    attempts, timeout=ATTEMPT_DELAY_S if untried else None, return_when=asyncio.FIRST_COMPLETED
                )
                for attempt in done:
                    if attempt.exception() is None:
                        attempts |= done - {attempt}
                        return attempt.result()
                if not untried and not attempts:
                    return done.pop().result()  # all have failed, so this raises
        finally:
            for attempt in attempts:
                attempt.add_done_callback(_close_unused)
                attempt.cancel()

    async def _connect_socket(self, address: AddressInfo) -> socket.socket:
        family, kind, protocol, _, sockaddr = address
        sock = socket.socket(family, kind, protocol)
        try:
            sock.setblocking(False)
            enable_keepalive(sock)
            await self._loop.sock_connect(sock, sockaddr)
        except BaseException as error:
            sock.close()
            if isinstance(error, RuntimeError):  # uvloop raises it where asyncio raises OSError
                raise OSError(errno.EINVAL, str(error)) from error
            raise
        return sock

    async def addresses(self, host: str, port: int) -> Sequence[AddressInfo]:
        """Return all addresses of `host`, in resolver order. Raises OSError."""
        if _is_ip_address(host):
            return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
        lookup = self._lookups.get((host, port))
        if lookup is None:
            lookup = self._start_lookup(host, port)
        result = await asyncio.shield(lookup)
        if isinstance(result, OSError):
            raise OSError(result.errno, f"the name {host} cannot be resolved: {result.strerror or result}")
        return result

    def _start_lookup(self, host: str, port: int) -> asyncio.Future[Sequence[AddressInfo] | OSError]:
        if len(self._lookups) >= LOOKUPS_MAX:
            raise OSError(errno.EAGAIN, f"{LOOKUPS_MAX} DNS lookups are already in progress; try again")
        lookup: asyncio.Future[Sequence[AddressInfo] | OSError] = self._loop.create_future()

        def resolve() -> None:
            result: Sequence[AddressInfo] | OSError
            try:
                result = self._resolver(host, port)
            except OSError as error:
                result = error
            except Exception as error:  # an invalid host name raises UnicodeError
                result = OSError(errno.EINVAL, str(error))
            try:
                self._loop.call_soon_threadsafe(self._finish_lookup, host, port, result)
            except RuntimeError:  # the loop has since been closed
                return

        try:
            threading.Thread(target=resolve, name=f"look up {host}", daemon=True).start()
        except RuntimeError as error:  # out of threads
            raise OSError(errno.EAGAIN, f"the name {host} cannot be resolved right now: {error}") from error
        self._lookups[host, port] = lookup
        return lookup

    def _finish_lookup(self, host: str, port: int, result: Sequence[AddressInfo] | OSError) -> None:
        self._lookups[host, port].set_result(result)
        if isinstance(result, OSError):
            del self._lookups[host, port]
        else:
            self._loop.call_later(LOOKUP_TTL_S, self._lookups.pop, (host, port))


def _close_unused(attempt: asyncio.Task[socket.socket]) -> None:
    """Close the socket of an attempt that succeeded but lost the race."""
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().close()
