"""Checks the TCP keepalive settings of a socket."""

from __future__ import annotations

import socket
from typing import Any

from kvstore.system.sockets import ACK_TIMEOUT_S, KEEP_ALIVE_IDLE_S, KEEP_ALIVE_INTERVAL_S, KEEP_ALIVE_PROBES

OPTIONS = {
    "TCP_KEEPIDLE": KEEP_ALIVE_IDLE_S,
    "TCP_KEEPINTVL": KEEP_ALIVE_INTERVAL_S,
    "TCP_KEEPCNT": KEEP_ALIVE_PROBES,
    "TCP_USER_TIMEOUT": 1000 * ACK_TIMEOUT_S,
}


def has_keepalive(sock: Any) -> bool:
    supported = {getattr(socket, name): value for name, value in OPTIONS.items() if hasattr(socket, name)}
    return bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)) and all(
        sock.getsockopt(socket.IPPROTO_TCP, option) == value for option, value in supported.items()
    )
