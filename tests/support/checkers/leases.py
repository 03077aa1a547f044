"""Checks leases: a record exists while its lease surely lives, and never comes back after the lease has ended.

After each successful grant or keep-alive, a lease lives for its full time. That time begins somewhere between the
request and its response. Log time may run 1 % faster than real time. So the lease surely lives for `LIVES_SHARE` of its
time after the request was sent. The leader decides when exactly it ends. The last look checks that it ends at all.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from tests.support.checkers.history import Entry
from tests.support.checkers.verdict import Inconsistent

# A bit less than the 99 % that follow from log time, because the clocks of the machines also differ.
LIVES_SHARE = 1 / 1.03


class Grant(Struct, frozen=True):
    lease: str
    ttl_s: float


class Keep(Struct, frozen=True):
    lease: str


class Attach(Struct, frozen=True):
    lease: str


class Revoke(Struct, frozen=True):
    lease: str


class Look(Struct, frozen=True):
    """Look whether the record exists. The result is a bool."""

    lease: str


class LastLook(Struct, frozen=True):
    """Look whether the record exists after the last keep-alive, when its time has passed. The result is a bool."""

    lease: str


# Error codes of a keep-alive that say that the lease has ended.
GONE = "lease_not_found"


def check_lease(entries: Sequence[Entry]) -> None:
    """Check all operations on one lease. Raises `Inconsistent`."""
    (grant,) = [entry for entry in entries if isinstance(entry.operation, Grant)]
    lives_s = grant.operation.ttl_s * LIVES_SHARE
    renewals = [
        entry for entry in entries if isinstance(entry.operation, (Grant, Keep)) and entry.is_ok and not _gone(entry)
    ]
    revokes = [entry for entry in entries if isinstance(entry.operation, Revoke) and not entry.is_failed]
    attached = [entry for entry in entries if isinstance(entry.operation, Attach) and entry.is_ok]
    ended: Entry | None = None  # of the operations that found the lease ended, the first to return
    for entry in sorted((entry for entry in entries if entry.is_ok), key=lambda entry: entry.returned):
        is_over = _gone(entry) or _saw_nothing(entry, attached)
        if is_over:
            for renewal in renewals:
                is_alive = entry.returned_at_s < renewal.called_at_s + lives_s
                if renewal.returned < entry.called and is_alive and not _may_be_revoked(revokes, entry):
                    raise Inconsistent("lease_ended_early", f"{entry}, although the lease was renewed: {renewal}")
        if (is_over or isinstance(entry.operation, Revoke)) and ended is None:
            ended = entry
    if ended is not None:
        for entry in entries:
            is_seen = isinstance(entry.operation, (Look, LastLook)) and entry.is_ok and entry.result
            if entry.called > ended.returned and (is_seen or (entry in renewals and entry is not grant)):
                raise Inconsistent("lease_came_back", f"{entry}, after {ended}")
    for entry in entries:
        if isinstance(entry.operation, LastLook) and entry.is_ok and entry.result:
            raise Inconsistent("lease_outlives_its_time", f"{entry}, although nobody keeps the lease alive any more")


def _gone(entry: Entry) -> bool:
    return isinstance(entry.operation, (Keep, Attach, Revoke)) and entry.result == GONE


def _saw_nothing(entry: Entry, attached: Sequence[Entry]) -> bool:
    if not isinstance(entry.operation, (Look, LastLook)) or entry.result:
        return False
    return any(attach.returned < entry.called and not _gone(attach) for attach in attached)


def _may_be_revoked(revokes: Sequence[Entry], entry: Entry) -> bool:
    return any(revoke.called < entry.returned for revoke in revokes)
