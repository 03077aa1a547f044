"""Checks raffles: scripts that draw tickets from a bag by chance, and note each of them in a stream.

A script runs on a copy of the records first, and then on each replica. It must draw the same ticket there, at the same
time. Otherwise its reply says something else than the records. Rules:

- `raffle_differs`: at each moment, a ticket is in the bag or in the stream, and not in both. The stream has each ticket
  once, and the hash of a raffle has the same tickets with the ids of their entries.
- `lost_draw`: every later look shows an acknowledged draw, with the id that was returned.
- `read_twice`: the readers of a group get each entry once.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from tests.support.checkers.history import Entry, told
from tests.support.checkers.verdict import Inconsistent


class Draw(Struct, frozen=True, gc=False):
    """Draw a ticket. The result is the ticket and the id of its entry, or None if the bag is empty."""

    raffle: str

    def __str__(self) -> str:
        return f"{self.raffle}: draw"


class ReadNew(Struct, frozen=True, gc=False):
    """Read what no reader of the group has read. The result has the ids."""

    raffle: str

    def __str__(self) -> str:
        return f"{self.raffle}: read new entries"


class LookAtRaffle(Struct, frozen=True, gc=False):
    """Read everything at one moment. The result is a `Standing`."""

    raffle: str

    def __str__(self) -> str:
        return f"{self.raffle}: look"


class Standing(Struct, frozen=True):
    """`drawn` has the id and the ticket of each entry, in order. `ids` is the hash: the ids by ticket."""

    bag: frozenset[bytes]
    drawn: tuple[tuple[bytes, bytes], ...]
    ids: dict[bytes, bytes]


def check_raffle(entries: Sequence[Entry], tickets: frozenset[bytes]) -> None:
    """Check the operations on one raffle, which began with these tickets. Raises `Inconsistent`."""
    acknowledged = [entry for entry in entries if isinstance(entry.operation, Draw) and entry.is_ok and entry.result]
    for entry in entries:
        if isinstance(entry.operation, LookAtRaffle) and entry.is_ok:
            _check_standing(entry, tickets)
            drawn = set(entry.result.drawn)
            for draw in acknowledged:
                if draw.returned < entry.called and draw.result not in drawn:
                    raise Inconsistent("lost_draw", f"the draw is not there:\n{told([draw, entry])}")
    readers: dict[bytes, Entry] = {}
    for entry in entries:
        if isinstance(entry.operation, ReadNew) and entry.is_ok:
            for entry_id in entry.result:
                other = readers.setdefault(entry_id, entry)
                if other is not entry:
                    raise Inconsistent("read_twice", f"two readers got {entry_id.decode()}:\n{told([other, entry])}")


def _check_standing(look: Entry, tickets: frozenset[bytes]) -> None:
    standing: Standing = look.result
    drawn = [ticket for _, ticket in standing.drawn]
    if len(set(drawn)) != len(drawn) or standing.bag & set(drawn) or standing.bag | set(drawn) != tickets:
        raise Inconsistent("raffle_differs", f"some tickets are missing, or there twice:\n{told([look])}")
    if {ticket: entry_id for entry_id, ticket in standing.drawn} != standing.ids:
        raise Inconsistent("raffle_differs", f"the hash has other ids than the stream:\n{told([look])}")
