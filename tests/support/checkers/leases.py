"""Lease checker: a record exists while its lease is guaranteed, and never reappears after the lease has ended.

Each successful grant or keep-alive restarts the TTL at some point between request and response. Because log time may
run 1 % faster than real time, the lease is guaranteed only for `GUARANTEED_TTL_FRACTION` of its TTL after the request
was sent. The leader decides exactly when it expires, and a final read checks that it eventually does.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from tests.support.checkers.history import Entry
from tests.support.checkers.verdict import Inconsistent

# Slightly below the 99 % implied by log time, to allow for clock drift between machines.
GUARANTEED_TTL_FRACTION = 1 / 1.03


class Grant(Struct, frozen=True):
    lease: str
    ttl_s: float


class KeepAlive(Struct, frozen=True):
    lease: str


class Attach(Struct, frozen=True):
    lease: str


class Revoke(Struct, frozen=True):
    lease: str


class Read(Struct, frozen=True):
    """Read the leased record. The result is whether it exists."""

    lease: str


class FinalRead(Struct, frozen=True):
    """Read the leased record once the lease must have expired. The result is whether it exists."""

    lease: str


LEASE_NOT_FOUND = "lease_not_found"


def check_lease(entries: Sequence[Entry]) -> None:
    (grant,) = [entry for entry in entries if isinstance(entry.operation, Grant)]
    guaranteed_ttl_s = grant.operation.ttl_s * GUARANTEED_TTL_FRACTION
    renewals = [
        entry
        for entry in entries
        if isinstance(entry.operation, (Grant, KeepAlive)) and entry.is_ok and not _is_lease_missing(entry)
    ]
    revokes = [entry for entry in entries if isinstance(entry.operation, Revoke) and not entry.is_failed]
    attachments = [entry for entry in entries if isinstance(entry.operation, Attach) and entry.is_ok]
    end_entry: Entry | None = None  # the earliest response showing that the lease had ended
    for entry in sorted((entry for entry in entries if entry.is_ok), key=lambda entry: entry.returned):
        has_ended = _is_lease_missing(entry) or _is_record_missing(entry, attachments)
        if has_ended:
            for renewal in renewals:
                is_alive = entry.returned_at_s < renewal.called_at_s + guaranteed_ttl_s
                if renewal.returned < entry.called and is_alive and not _may_be_revoked(revokes, entry):
                    raise Inconsistent(
                        "lease_ended_early", f"the lease ended too early: {entry}, despite the renewal {renewal}"
                    )
        if (has_ended or isinstance(entry.operation, Revoke)) and end_entry is None:
            end_entry = entry
    if end_entry is not None:
        for entry in entries:
            is_seen = isinstance(entry.operation, (Read, FinalRead)) and entry.is_ok and entry.result
            if entry.called > end_entry.returned and (is_seen or (entry in renewals and entry is not grant)):
                raise Inconsistent(
                    "lease_came_back", f"the lease reappeared: {entry}, after it had ended in {end_entry}"
                )
    for entry in entries:
        if isinstance(entry.operation, FinalRead) and entry.is_ok and entry.result:
            raise Inconsistent("lease_outlives_its_time", f"the lease was not renewed, but never expired: {entry}")


def _is_lease_missing(entry: Entry) -> bool:
    return isinstance(entry.operation, (KeepAlive, Attach, Revoke)) and entry.result == LEASE_NOT_FOUND


def _is_record_missing(entry: Entry, attachments: Sequence[Entry]) -> bool:
    if not isinstance(entry.operation, (Read, FinalRead)) or entry.result:
        return False
    return any(attach.returned < entry.called and not _is_lease_missing(attach) for attach in attachments)


def _may_be_revoked(revokes: Sequence[Entry], entry: Entry) -> bool:
    return any(revoke.called < entry.returned for revoke in revokes)
