"""Divides the file descriptors of a process among its parts (`ulimit -n`).

If the clients took all of them, a node could open neither a file of its log nor a connection to a peer. So each part of
a node has a share, and some are kept for the log, the peers, and Python itself.
"""

from __future__ import annotations

import resource
from typing import NamedTuple

# More than a node can use: 10,000 clients and some hundred files. Some systems allow a billion. But some programs go
# through all possible descriptors when they start another program, and with a billion that takes minutes.
LIMIT_MAX = 16_384
# macOS says that there is no hard limit, and may still refuse more than this (its OPEN_MAX).
_MACOS_LIMIT = 10_240
# For the log and its directory, the loop, the listeners, seven peers, and 64 connections that are not known yet.
_RESERVE = 96


class Shares(NamedTuple):
    """How many descriptors each part of a node may have open."""

    state_files: int
    clients: int
    scrapers: int


def raise_limit() -> None:
    """Let this process open as many files as its system allows, up to `LIMIT_MAX`.

    Many systems begin with 1,024 and let each program ask for more. Call this only from our own programs: a library
    must not change the limits of the program that uses it.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = LIMIT_MAX if hard == resource.RLIM_INFINITY else min(hard, LIMIT_MAX)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except ValueError:
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(wanted, _MACOS_LIMIT)), hard))


def current_limit() -> int:
    """Return how many files this process may have open now, at most `LIMIT_MAX`."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return LIMIT_MAX if soft == resource.RLIM_INFINITY else min(soft, LIMIT_MAX)


def shares_of(limit: int) -> Shares:
    """Share out `limit` descriptors. Clients get at least 16: without them, a node would be useless."""
    state_files, scrapers = min(512, limit // 4), min(100, limit // 16)
    return Shares(state_files, min(10_000, max(16, limit - state_files - scrapers - _RESERVE)), scrapers)


ALL_SHARES = shares_of(LIMIT_MAX)
