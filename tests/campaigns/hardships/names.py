"""Host names with addresses that a test can change, like a name server.

A file has one name and its address per line. Only names that end in `.test` are read from it, because RFC 6761 reserves
that ending for tests. All other names go to the system.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any


def write_names(path: Path, addresses: Mapping[str, str]) -> None:
    """Replace the whole file at once, so that a reader sees the old names or the new ones."""
    new = path.with_suffix(".new")
    new.write_text("".join(f"{name} {address}\n" for name, address in addresses.items()))
    new.replace(path)


def look_up_names_in(path: Path) -> None:
    """Make this process look up names in the file. The file is read again for each look-up."""
    system = socket.getaddrinfo

    def getaddrinfo(host: Any, *arguments: Any, **options: Any) -> Any:
        if isinstance(host, str) and host.endswith(".test"):
            addresses = dict(line.split() for line in path.read_text().splitlines())
            if host not in addresses:
                raise socket.gaierror(socket.EAI_NONAME, f"{path.name} does not name {host}")
            host = addresses[host]
        return system(host, *arguments, **options)

    socket.getaddrinfo = getaddrinfo
