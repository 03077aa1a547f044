"""Socket helpers, including TCP keepalive settings that detect dead peers.

By default, the kernel waits two hours before probing an idle connection, and retransmits unacknowledged data for 15
minutes. Until then, a dead connection holds its descriptor, buffers and watches, and counts towards the limits.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
from ipaddress import ip_address
from typing import Protocol

# Probe after 15 s of silence and then every 5 s. Three unanswered probes close the connection, after 30 s in total.
KEEP_ALIVE_IDLE_S = 15
KEEP_ALIVE_INTERVAL_S = 5
KEEP_ALIVE_PROBES = 3
# No probes are sent while data is unacknowledged, so this sets the same timeout for that case. It also drops a peer
# that stops reading for this long, which matches the node's own timeout for such clients.
ACK_TIMEOUT_S = 30

# Platforms support different subsets. TCP_KEEPALIVE is the macOS name for TCP_KEEPIDLE.
_OPTIONS = (
    ("TCP_KEEPIDLE", KEEP_ALIVE_IDLE_S),
    ("TCP_KEEPALIVE", KEEP_ALIVE_IDLE_S),
    ("TCP_KEEPINTVL", KEEP_ALIVE_INTERVAL_S),
    ("TCP_KEEPCNT", KEEP_ALIVE_PROBES),
    ("TCP_USER_TIMEOUT", 1000 * ACK_TIMEOUT_S),
)
_SO_PEERNAME = 28  # Linux only; not exposed by the socket module
_ADDRESS_OFFSETS = {socket.AF_INET: (4, 8), socket.AF_INET6: (8, 24)}  # within a `sockaddr`


class Socket(Protocol):
    """A `socket.socket`, or the socket object of asyncio or uvloop."""

    @property
    def family(self) -> int: ...

    def fileno(self) -> int: ...

    def setsockopt(self, level: int, option: int, value: int, /) -> None: ...


def last_peer(sock: socket.socket) -> tuple[str, int] | None:
    """Return the peer's host and port, even after a connection reset. Returns None except on Linux."""
    if sys.platform == "linux" and sock.family in _ADDRESS_OFFSETS:
        start, end = _ADDRESS_OFFSETS[sock.family]
        with contextlib.suppress(OSError):
            address = sock.getsockopt(socket.SOL_SOCKET, _SO_PEERNAME, end)
            return str(ip_address(address[start:end])), int.from_bytes(address[2:4], "big")
    return None


def unread_bytes(sock: Socket) -> bytes:
    """Return the unread data of a failed connection, which is at most one receive buffer.

    Linux keeps this data after a reset, but other systems may discard it.
    """
    parts = []
    with contextlib.suppress(OSError):  # the connection's error is raised after the last byte
        while part := os.read(sock.fileno(), 256 * 1024):
            parts.append(part)
    return b"".join(parts)


def enable_keepalive(sock: Socket) -> None:
    """Configure a socket to disconnect about 30 s after its peer disappears.

    Accepted connections inherit the settings of a listening socket. Closed and non-TCP sockets are ignored.
    """
    if sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    # The connection may already be closed, and a platform may reject individual options.
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _OPTIONS:
        option = getattr(socket, name, None)
        if option is not None:
            with contextlib.suppress(OSError):
                sock.setsockopt(socket.IPPROTO_TCP, option, value)
