"""Revision checker: the store's revisions agree with real time and with each other.

Most responses carry a revision: either the one that a change created, or the one at which a linearizable read was
served. A single pass over the events of all keys therefore verifies much of strict serializability:

- No two changes create the same revision.
- Once any response has reported revision r, later changes create revisions above r, and later reads see at least r.

The check takes O(n log n) time, and relies entirely on the revisions that the store reports.
"""

from __future__ import annotations

from collections.abc import Iterable

from tests.support.checkers.history import Entry, format_entries
from tests.support.checkers.verdict import Inconsistent


def check_revisions(entries: Iterable[Entry]) -> None:
    """Raise `Inconsistent` if revisions are out of order.

    Local reads must not carry a revision here, because they may be stale. `local.py` checks them instead.
    """
    completed = [entry for entry in entries if entry.is_ok and entry.revision]
    changes: dict[int, Entry] = {}
    events: list[tuple[int, Entry]] = []
    for entry in completed:
        if entry.changed:
            other = changes.setdefault(entry.revision, entry)
            if other is not entry:
                raise Inconsistent("revision_order", f"two changes share a revision:\n{format_entries([other, entry])}")
        events.append((entry.called, entry))
        events.append((entry.returned, entry))
    events.sort(key=lambda event: event[0])
    newest: Entry | None = None  # the acknowledged operation with the greatest revision so far
    for number, entry in events:
        if number == entry.returned:
            if newest is None or entry.revision > newest.revision:
                newest = entry
        elif newest is not None and entry.revision < newest.revision + entry.changed:
            verb = "changed" if entry.changed else "read"
            raise Inconsistent(
                "revision_order",
                f"the second operation started after the first returned, but {verb} the store at an older "
                f"revision:\n{format_entries([newest, entry])}",
            )
