"""Access control checker: no request is allowed once the revocation of its permission has been acknowledged.

Permission changes are numbered. Change n grants access to prefix n and revokes all other access. Each permission is
therefore granted only once, and any later acknowledged change is certain to have revoked it.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from tests.support.checkers.history import NEVER, Entry
from tests.support.checkers.verdict import Inconsistent


class Change(Struct, frozen=True):
    """Restrict the access key to the prefix `number`."""

    number: int


class Use(Struct, frozen=True):
    """A request that needs access to the prefix `number`. The result is whether it was allowed."""

    number: int
    method: str


class Publish(Struct, frozen=True):
    """Another client's write under the prefix `number`, which the access key's watch may see only while permitted."""

    number: int
    value: bytes


class Seen(Struct, frozen=True):
    """A record that was delivered to the access key's watch."""

    number: int
    value: bytes


def check_access(entries: Sequence[Entry]) -> None:
    changes = sorted(
        (entry for entry in entries if isinstance(entry.operation, Change)), key=lambda entry: entry.called
    )
    grants = {entry.operation.number: entry for entry in changes}
    writes_by_value = {entry.operation.value: entry for entry in entries if isinstance(entry.operation, Publish)}
    for entry in entries:
        operation = entry.operation
        if not isinstance(operation, (Use, Seen)) or not entry.is_ok:
            continue
        change = grants.get(operation.number)
        if isinstance(operation, Seen) or entry.result:
            if change is None or change.called > entry.returned:
                raise Inconsistent(
                    "access_without_right", f"access was allowed before the permission was granted: {entry}"
                )
            start_event = writes_by_value[operation.value].called if isinstance(operation, Seen) else entry.called
            _check_not_revoked(entry, start_event, change, changes)
        elif change is not None:
            _check_denial(entry, change, changes)


def _check_not_revoked(entry: Entry, start_event: int, grant: Entry, changes: Sequence[Entry]) -> None:
    """Raise `Inconsistent` if the permission was definitely revoked before the event number `start_event`."""
    for change in changes:
        if change.is_ok and grant.returned < change.called and change.returned < start_event:
            raise Inconsistent(
                "access_after_removal",
                f"access was allowed after revocation: {entry}, although {change} revoked {grant}",
            )


def _check_denial(entry: Entry, grant: Entry, changes: Sequence[Entry]) -> None:
    """Raise `Inconsistent` if the permission was definitely in force throughout the denied request."""
    if not grant.is_ok or grant.returned > entry.called:
        return
    for change in changes:
        may_be_later = not change.is_failed and (NEVER if change.is_unknown else change.returned) > grant.called
        if change is not grant and may_be_later and change.called < entry.returned:
            return
    raise Inconsistent("access_refused", f"access was wrongly denied: {entry}, although {grant} was still in force")
