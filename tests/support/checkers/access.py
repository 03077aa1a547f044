"""Checks access keys whose rights change under way: no request passes after the removal of its right was acknowledged.

Each change of the rights has a number, and gives a prefix of its own: the one with this number. It takes away that of
the change before. So a right is given only once, and every acknowledged later change has surely taken it away.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from tests.support.checkers.history import NEVER, Entry
from tests.support.checkers.verdict import Inconsistent


class Change(Struct, frozen=True):
    """Give the key the right to the prefix `number`, and to no other."""

    number: int


class Use(Struct, frozen=True):
    """A request of the key that needs the right to the prefix `number`. The result says whether it was allowed."""

    number: int
    how: str


class Told(Struct, frozen=True):
    """A record that somebody else has put under the prefix `number`, and that a watch of the key has to show or not."""

    number: int
    value: bytes


class Seen(Struct, frozen=True):
    """A watch of the key has shown this record."""

    number: int
    value: bytes


def check_access(entries: Sequence[Entry]) -> None:
    """Raises `Inconsistent`."""
    changes = sorted(
        (entry for entry in entries if isinstance(entry.operation, Change)), key=lambda entry: entry.called
    )
    given = {entry.operation.number: entry for entry in changes}
    put = {entry.operation.value: entry for entry in entries if isinstance(entry.operation, Told)}
    for entry in entries:
        what = entry.operation
        if not isinstance(what, (Use, Seen)) or not entry.is_ok:
            continue
        change = given.get(what.number)
        if isinstance(what, Seen) or entry.result:
            if change is None or change.called > entry.returned:
                raise Inconsistent("access_without_right", f"{entry}, before anybody gave the right")
            began = put[what.value].called if isinstance(what, Seen) else entry.called
            _check_not_removed(entry, began, change, changes)
        elif change is not None:
            _check_not_given(entry, change, changes)


def _check_not_removed(entry: Entry, began: int, given: Entry, changes: Sequence[Entry]) -> None:
    """Raise `Inconsistent` if the right was surely gone when the request, or the change that was seen, began."""
    for change in changes:
        if change.is_ok and given.returned < change.called and change.returned < began:
            raise Inconsistent("access_after_removal", f"{entry}, after {change} had taken away the right of {given}")


def _check_not_given(entry: Entry, given: Entry, changes: Sequence[Entry]) -> None:
    """Raise `Inconsistent` if the right was surely there during the whole refused request."""
    if not given.is_ok or given.returned > entry.called:
        return
    for change in changes:
        may_be_later = not change.is_failed and (NEVER if change.is_unknown else change.returned) > given.called
        if change is not given and may_be_later and change.called < entry.returned:
            return
    raise Inconsistent("access_refused", f"{entry}, although nothing has taken away the right of {given}")
