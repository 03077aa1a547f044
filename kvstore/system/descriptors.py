"""Divides the process's file descriptors (`ulimit -n`) among the components of a node.

If clients could use them all, the node would be unable to open log files or connect to peers. Each component therefore
gets a share, and some descriptors are reserved for the log, peers and Python itself.
"""

from __future__ import annotations

import resource
from typing import NamedTuple

# More than a node needs for 10,000 clients and a few hundred files. Some systems allow a billion, but programs that
# iterate over all possible descriptors when spawning a process would then take minutes.
OPEN_FILES_MAX = 16_384
# macOS reports no hard limit, but may reject values above its OPEN_MAX.
_MACOS_LIMIT = 10_240
# For the log and its directory, the event loop, the listeners, seven peers and 64 unidentified connections.
_RESERVED_DESCRIPTORS = 96


class Shares(NamedTuple):
    """The number of descriptors that each component may have open."""

    state_files: int
    clients: int
    scrapers: int


def raise_limit() -> None:
    """Raise the soft limit on open files (often 1,024) as far as the system allows, up to `OPEN_FILES_MAX`.

    Call this only from our own executables: a library must not change its host program's limits.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = OPEN_FILES_MAX if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES_MAX)
    if soft != resource.RLIM_INFINITY and soft < target:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
        except ValueError:
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(target, _MACOS_LIMIT)), hard))


def current_limit() -> int:
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return OPEN_FILES_MAX if soft == resource.RLIM_INFINITY else min(soft, OPEN_FILES_MAX)


def allocate_shares(limit: int) -> Shares:
    """Divide `limit` descriptors among the components. Clients always get at least 16."""
    state_files = min(512, limit // 4)
    scrapers = min(100, limit // 16)
    return Shares(state_files, min(10_000, max(16, limit - state_files - scrapers - _RESERVED_DESCRIPTORS)), scrapers)


DEFAULT_SHARES = allocate_shares(OPEN_FILES_MAX)
