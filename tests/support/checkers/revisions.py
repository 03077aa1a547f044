"""Checks that the store's revisions agree with real time and with each other.

Every response names a revision: the one that a change made, or the one at which a linearizable read was served. So one
pass over all events of a run, for all keys, tests much of strict serializability:

- No two changes made the same revision.
- An operation that was called after revision r was acknowledged changes the store at a later revision than r,
  or reads at r or later.
- A change makes no revision that was read before the change was called.

The cost is O(n log n). This checker trusts the revisions that the store reports; the other checkers do not.
"""

from __future__ import annotations

from collections.abc import Iterable

from tests.support.checkers.history import Entry, told
from tests.support.checkers.verdict import Inconsistent


def check_revisions(entries: Iterable[Entry]) -> None:
    """Check a history. Raises `Inconsistent("revision_order")`. Do not pass local reads with a revision: they may be
    old, and `local.py` checks them."""
    answered = [entry for entry in entries if entry.is_ok and entry.revision]
    made: dict[int, Entry] = {}
    events: list[tuple[int, Entry]] = []
    for entry in answered:
        if entry.changed:
            other = made.setdefault(entry.revision, entry)
            if other is not entry:
                raise Inconsistent("revision_order", f"two changes made one revision:\n{told([other, entry])}")
        events.append((entry.called, entry))
        events.append((entry.returned, entry))
    events.sort(key=lambda event: event[0])
    newest: Entry | None = None  # the acknowledged operation with the greatest revision so far
    for number, entry in events:
        if number == entry.returned:
            if newest is None or entry.revision > newest.revision:
                newest = entry
        elif newest is not None and entry.revision < newest.revision + entry.changed:
            what = "changed" if entry.changed else "read"
            raise Inconsistent(
                "revision_order",
                f"the second was called after the first was answered, but {what} at an older "
                f"revision:\n{told([newest, entry])}",
            )
