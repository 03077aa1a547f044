"""Sets TCP keepalive, so that a connection notices a dead peer: power lost, cable cut, machine replaced.

By default, a system waits for two hours before it checks an idle connection, and retransmits unacknowledged bytes for a
quarter of an hour. Until then a dead connection keeps its descriptor, its buffers and its watches, and counts for the
limits.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
from ipaddress import ip_address
from typing import Protocol

# The system asks the other end after 15 s without data, then every 5 s. The third question without a response is the
# last, so the connection ends after 30 s.
KEEP_ALIVE_IDLE_S = 15
KEEP_ALIVE_INTERVAL_S = 5
KEEP_ALIVE_PROBES = 3
# While sent bytes are not acknowledged, the system asks no questions. So this ends the connection after the same time.
# It also ends a connection whose other end reads nothing for so long; a node gives up on such a client at the same
# time.
UNACKNOWLEDGED_MAX_S = 30

# Linux has all of these. Other systems have some of them, and another name for the first.
_OPTIONS = (
    ("TCP_KEEPIDLE", KEEP_ALIVE_IDLE_S),
    ("TCP_KEEPALIVE", KEEP_ALIVE_IDLE_S),
    ("TCP_KEEPINTVL", KEEP_ALIVE_INTERVAL_S),
    ("TCP_KEEPCNT", KEEP_ALIVE_PROBES),
    ("TCP_USER_TIMEOUT", 1000 * UNACKNOWLEDGED_MAX_S),
)
_SO_PEERNAME = 28  # of Linux. Python has no name for it
_ADDRESS_PLACES = {socket.AF_INET: (4, 8), socket.AF_INET6: (8, 24)}  # in a `sockaddr`


class Socket(Protocol):
    """A `socket.socket`, or the socket object of asyncio or uvloop."""

    @property
    def family(self) -> int: ...

    def fileno(self) -> int: ...

    def setsockopt(self, level: int, option: int, value: int, /) -> None: ...


def last_peer(sock: socket.socket) -> tuple[str, int] | None:
    """Return the host and port of the other end of a connection that was reset. Only Linux still tells them."""
    if sys.platform == "linux" and sock.family in _ADDRESS_PLACES:
        start, end = _ADDRESS_PLACES[sock.family]
        with contextlib.suppress(OSError):  # then the caller treats the other end as unknown
            address = sock.getsockopt(socket.SOL_SOCKET, _SO_PEERNAME, end)
            return str(ip_address(address[start:end])), int.from_bytes(address[2:4], "big")
    return None


def unread_bytes(sock: Socket) -> bytes:
    """Return what the system has received on a connection that has failed, and nobody has read. That is at most one
    receive buffer. Linux keeps these bytes after a reset, and other systems may drop them."""
    parts = []
    with contextlib.suppress(OSError):  # the error of the connection, which comes after its last byte
        while part := os.read(sock.fileno(), 256 * 1024):
            parts.append(part)
    return b"".join(parts)


def keep_alive(sock: Socket) -> None:
    """Let a connection end within about 30 s after its other end is gone.

    For a listening socket, this applies to all connections that it accepts. Does nothing to a socket that is not TCP or
    is closed already.
    """
    if sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    # The connection may have ended meanwhile, and a system may refuse one option but take the others.
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _OPTIONS:
        option = getattr(socket, name, None)
        if option is not None:
            with contextlib.suppress(OSError):
                sock.setsockopt(socket.IPPROTO_TCP, option, value)
