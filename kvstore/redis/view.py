"""The records as the commands see them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

TOO_MUCH_WORK = "this needs too much time or memory for one request, and nothing was changed; ask for less at a time"


class View(Protocol):
    """The records of the store during one request, with the changes of the request so far."""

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
        """Count work and memory that a command needs besides reading records. A step takes about 10 µs.

        If the request has needed too much, this raises an error that ends the whole request.
        """


class TimeNotCommitted(Exception):  # it says what is missing
    """A key has expired by the clock, but no log entry has this time yet.

    If the read hid the key, another node could show it again. So the request has to go through the log.
    """
