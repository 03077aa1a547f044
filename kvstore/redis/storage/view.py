"""The records as the commands see them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

from kvstore.work import Work

STEP_US = 10


class View(Protocol):
    """The records of the store during one request, with the changes of the request so far."""

    work: Work
    """Counts all that the request does. Keys, members, records and arguments count by themselves when they are used."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a record, or None."""

    def revision(self, key: bytes) -> int:
        """Return the revision at which the record was last written before this request, or 0 if there was none."""

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value) in `[start, end)`, in order. Do not change the records of the range meanwhile."""

    def put(self, key: bytes, value: bytes) -> None: ...

    def delete(self, key: bytes) -> None:
        """Delete a record. It must be there."""

    def new_id(self) -> bytes:
        """Return 12 bytes that no earlier call has returned, in this store."""

    def spend(self, steps: int, size_bytes: int = 0) -> None:
        """Count work and memory like records that are scanned. A step takes `STEP_US`, and also counts in `work`.

        If the request has needed too much, this raises an error that ends the whole request.
        """


class TimeNotCommitted(Exception):  # it says what is missing
    """A key has expired by the clock, but no log entry has this time yet.

    If the read hid the key, another node could show it again. So the request has to go through the log.
    """
