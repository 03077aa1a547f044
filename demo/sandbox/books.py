"""The sandbox's books: all charges, refunds and operations, held in memory and backed by the journal.

All changes go through `commit`, which checks invariants, appends to the journal and applies the change without
yielding. The journal is replayed on startup.

Memory can be ahead of the disk, so await `synced` before responding to a request.
"""

from __future__ import annotations

import os
from bisect import bisect_right
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from msgspec.structs import replace

from demo.sandbox.journal import Journal
from demo.sandbox.records import Change, Charge, Event, Operation, Refund, decode_change, encode
from demo.sandbox.rules import Refusal

# Caps memory at about 1.6 GB (1.6 KB per operation and its charge). The benchmark with a large order history uses a
# quarter of this.
OPERATIONS_MAX: Final = 1_000_000

CHARGE_PREFIX: Final = "ch"
REFUND_PREFIX: Final = "re"

T = TypeVar("T")


class Books:
    def __init__(self, directory: Path) -> None:
        """Replay the journal in `directory`. Raises `JournalDamaged` or OSError."""
        self.charges: dict[str, Charge] = {}
        self.refunds: dict[str, Refund] = {}
        self.operations: dict[str, Operation] = {}
        self.events: dict[str, Event] = {}  # not delivered yet
        self.barred: set[str] = set()  # the keys of payments that were voided before they arrived
        self._expired_keys: set[str] = set()
        self._superseded: dict[str, Operation] = {}  # earlier successful operations whose expired key was reused
        self._charge_id_by_action: dict[str, str] = {}
        self._event_count = 0
        self._journal = Journal(
            Path(os.path.expanduser(directory)).absolute(), lambda record: self._apply(decode_change(record))
        )

    def commit(self, change: Change) -> None:
        """Apply a change atomically. Raises `Refusal` if the books are full, or OSError if the journal has failed."""
        if change.operation is not None and len(self.operations) >= OPERATIONS_MAX:
            raise Refusal(
                503, "sandbox_full", f"limit of {OPERATIONS_MAX} operations reached; restart with an empty --data-dir"
            )
        self._check(change)
        self._journal.append(encode(change))
        self._apply(change)

    async def synced(self) -> None:
        await self._journal.synced()

    async def close(self) -> None:
        await self._journal.close()

    def stored_operation(self, key: str, fingerprint: str) -> Operation | None:
        """Return the operation stored under `key`, or None. Raises `Refusal` if it was a different request."""
        operation = self.operations.get(key) if self.is_replay(key) else None
        if operation is not None and operation.fingerprint != fingerprint:
            raise Refusal(409, "idempotency_key_reused", "This Idempotency-Key was used for a different request")
        return operation

    def is_replay(self, key: str) -> bool:
        """Return whether a request with this key would receive a stored response."""
        return key in self.operations and key not in self._expired_keys

    def forget_keys(self) -> int:
        """Expire all idempotency keys until the next restart, and return the count."""
        self._expired_keys = set(self.operations)
        return len(self._expired_keys)

    def find(self, key: str) -> Operation | None:
        """Return the operation stored under `key`, even if the key has expired."""
        return self._superseded.get(key) or self.operations.get(key)

    def charge(self, charge_id: str) -> Charge:
        charge = self.charges.get(charge_id)
        if charge is None:
            raise Refusal(404, "not_found", "No such charge")
        return charge

    def charge_for_action(self, action: str) -> Charge:
        """Return the charge whose approval page is `/actions/{action}`. Raises `Refusal` (404)."""
        return self.charge(self._charge_id_by_action.get(action, ""))

    def next_charge_id(self) -> str:
        return _format_id(CHARGE_PREFIX, len(self.charges) + 1)

    def next_refund_id(self) -> str:
        return _format_id(REFUND_PREFIX, len(self.refunds) + 1)

    def next_event_id(self) -> str:
        return _format_id("evt", self._event_count + 1)

    def _check(self, change: Change) -> None:
        charge = change.charge
        operation = change.operation
        if charge is not None:
            charge.check()
            before = self.charges.get(charge.id)
            assert (before.version if before else 0) + 1 == charge.version or charge is before, charge
        if operation is not None:
            assert not self.is_replay(operation.key), f"{operation.key} would be executed twice"

    def _apply(self, change: Change) -> None:
        if change.charge is not None:
            self.charges[change.charge.id] = change.charge
            if change.charge.action:
                self._charge_id_by_action[change.charge.action] = change.charge.id
        if change.refund is not None:
            self.refunds[change.refund.id] = change.refund
        if change.operation is not None:
            self._expired_keys.discard(change.operation.key)
            if (earlier := self.operations.get(change.operation.key)) is not None and earlier.charge:
                self._superseded.setdefault(earlier.key, earlier)
            # Copy the body, which would otherwise keep its whole journal line in memory.
            self.operations[change.operation.key] = replace(change.operation, body=change.operation.body.copy())
        if change.event is not None:
            self._event_count += 1
            self.events[change.event.id] = change.event
        if change.barred:
            self.barred.add(change.barred)
        if change.event_done:
            self.events.pop(change.event_done, None)


def paginate(records: Mapping[str, T], prefix: str, after: str, limit: int) -> tuple[list[T], bool]:
    """Return up to `limit` records after the id `after`, oldest first, and whether there are more."""
    numbers = range(1, len(records) + 1)
    rest = numbers[bisect_right(numbers, after, key=partial(_format_id, prefix)) :]
    return [records[_format_id(prefix, number)] for number in rest[:limit]], len(rest) > limit


def _format_id(prefix: str, number: int) -> str:
    """Return a fixed-width id, so that ids sort in creation order."""
    return f"{prefix}_{number:010d}"
