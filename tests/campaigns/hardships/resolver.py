"""A fake DNS resolver for the reserved `.test` domain (RFC 6761), whose records a test can change."""

from __future__ import annotations

import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any


def write_names(path: Path, addresses: Mapping[str, str]) -> None:
    """Replace the file atomically."""
    temporary = path.with_suffix(".new")
    temporary.write_text("".join(f"{name} {address}\n" for name, address in addresses.items()))
    temporary.replace(path)


def install_resolver(path: Path) -> None:
    """Make this process resolve `.test` names from the file, rereading it on every lookup."""
    real_getaddrinfo = socket.getaddrinfo

    def getaddrinfo(host: Any, *arguments: Any, **options: Any) -> Any:
        if isinstance(host, str) and host.endswith(".test"):
            addresses = dict(line.split() for line in path.read_text().splitlines())
            if host not in addresses:
                raise socket.gaierror(socket.EAI_NONAME, f"{host} is not listed in {path.name}")
            host = addresses[host]
        return real_getaddrinfo(host, *arguments, **options)

    socket.getaddrinfo = getaddrinfo
