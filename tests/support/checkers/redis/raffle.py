"""Raffle checker: scripts draw random tickets from a bag and log each draw to a stream.

A script runs first on a copy of the records and then on every replica. All runs must draw the same ticket and see the
same time, or the reply would disagree with the stored records. Rules:

- `raffle_differs`: every ticket is always either in the bag or in the stream, exactly once. The raffle's hash maps the
  drawn tickets to their stream entry ids.
- `lost_draw`: an acknowledged draw appears in every later read, with the id that was returned.
- `read_twice`: no entry is delivered to the consumer group twice.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from tests.support.checkers.history import Entry, format_entries
from tests.support.checkers.verdict import Inconsistent


class Draw(Struct, frozen=True, gc=False):
    """Draw a ticket. The result is (entry id, ticket), or empty if no tickets are left."""

    raffle: str

    def __str__(self) -> str:
        return f"{self.raffle}: draw"


class ReadNew(Struct, frozen=True, gc=False):
    """Read the entries not yet delivered to the consumer group. The result is their ids."""

    raffle: str

    def __str__(self) -> str:
        return f"{self.raffle}: read new entries"


class ReadRaffle(Struct, frozen=True, gc=False):
    """Read the whole raffle atomically. The result is a `RaffleState`."""

    raffle: str

    def __str__(self) -> str:
        return f"{self.raffle}: read all"


class RaffleState(Struct, frozen=True):
    """A snapshot of a raffle. `drawn` lists the stream's (id, ticket) pairs, and `ids` maps tickets to entry ids."""

    bag: frozenset[bytes]
    drawn: tuple[tuple[bytes, bytes], ...]
    ids: dict[bytes, bytes]


def check_raffle(entries: Sequence[Entry], tickets: frozenset[bytes]) -> None:
    acknowledged = [entry for entry in entries if isinstance(entry.operation, Draw) and entry.is_ok and entry.result]
    for entry in entries:
        if isinstance(entry.operation, ReadRaffle) and entry.is_ok:
            _check_state(entry, tickets)
            drawn = set(entry.result.drawn)
            for draw in acknowledged:
                if draw.returned < entry.called and draw.result not in drawn:
                    raise Inconsistent(
                        "lost_draw", f"an acknowledged draw is missing:\n{format_entries([draw, entry])}"
                    )
    readers: dict[bytes, Entry] = {}
    for entry in entries:
        if isinstance(entry.operation, ReadNew) and entry.is_ok:
            for entry_id in entry.result:
                other = readers.setdefault(entry_id, entry)
                if other is not entry:
                    raise Inconsistent(
                        "read_twice",
                        f"entry {entry_id.decode()} was delivered twice:\n{format_entries([other, entry])}",
                    )


def _check_state(read: Entry, tickets: frozenset[bytes]) -> None:
    state: RaffleState = read.result
    drawn = [ticket for _, ticket in state.drawn]
    if len(set(drawn)) != len(drawn) or state.bag & set(drawn) or state.bag | set(drawn) != tickets:
        raise Inconsistent("raffle_differs", f"tickets are missing or duplicated:\n{format_entries([read])}")
    if {ticket: entry_id for entry_id, ticket in state.drawn} != state.ids:
        raise Inconsistent("raffle_differs", f"the ids in the hash and the stream differ:\n{format_entries([read])}")
