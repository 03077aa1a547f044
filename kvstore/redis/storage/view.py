"""The interface through which commands access records."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

from kvstore.work import Work

STEP_US = 10


class View(Protocol):
    """The store's records during one request, including the request's own writes."""

    work: Work
    """The request's work meter. Access to keys, members, records and arguments is charged automatically."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a record, or None."""

    def revision(self, key: bytes) -> int:
        """Return the revision at which the record was last written before this request, or 0 if there was none."""

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value) in `[start, end)`, in order. Do not modify the range while iterating."""

    def put(self, key: bytes, value: bytes) -> None: ...

    def delete(self, key: bytes) -> None:
        """Delete a record, which must exist."""

    def new_id(self) -> bytes:
        """Return a 12-byte id that is unique within the store."""

    def spend(self, steps: int, size_bytes: int = 0) -> None:
        """Charge the request as if it had scanned `steps` records totalling `size_bytes`.

        Each step also adds `STEP_US` to `work`. Exceeding the budget raises an error that aborts the whole request.
        """


class TimeNotCommitted(Exception):
    """A read depends on a time that is not yet in the log, so it must be retried through the log.

    For example, if a read hid a key that had expired only by the local clock, another node could show it again.
    """
