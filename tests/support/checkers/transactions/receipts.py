"""At-most-once checker for transactions that add to a counter and write a receipt.

It serves the counter workload (a receipt per increment) and the flash sale (an order per unit of stock). The counter
starts at `initial` and changes by `delta` with each receipt. Rules:

- `number_and_receipts`: in every snapshot, the counter equals initial + delta × receipts. This catches duplicate and
  partial transactions.
- `lost_receipt`: an acknowledged receipt appears, unaltered, in every later read. Local reads may be stale, so they are
  allowed to miss receipts.
- `failed_receipt`: no read shows a receipt whose write is known to have failed or had not started.
- `number_given_twice`: acknowledged additions return distinct sums, and later ones are further from `initial`.
- `number_out_of_bounds`: no sum requires more additions than were attempted.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from tests.support.checkers.history import Entry, format_entries
from tests.support.checkers.verdict import Inconsistent


class Issue(Struct, frozen=True, gc=False):
    """Add to the counter and write a receipt. The result is the sum."""

    number: str
    receipt: str

    def __str__(self) -> str:
        return f"{self.number}: issue {self.receipt}"


class ReadCounter(Struct, frozen=True, gc=False):
    """Atomically read the counter and all its receipts. The result is a `Reading`."""

    number: str
    is_local: bool = False

    def __str__(self) -> str:
        return f"{self.number}: read all{' at a replica' if self.is_local else ''}"


class Reading(Struct, frozen=True):
    """A snapshot of the counter and its receipts. `broken` lists the receipts whose content is wrong."""

    value: int
    receipts: frozenset[str]
    broken: tuple[str, ...] = ()

    def __str__(self) -> str:
        sample = ", ".join(sorted(self.receipts)[:10])
        more = f", … {len(self.receipts)} in total" if len(self.receipts) > 10 else ""
        return f"{self.value} and receipts {{{sample}{more}}}" + (f", broken: {self.broken}" if self.broken else "")


def check_receipts(entries: Sequence[Entry], initial: int, delta: int) -> None:
    issues = [entry for entry in entries if isinstance(entry.operation, Issue)]
    by_receipt = {entry.operation.receipt: entry for entry in issues}
    assert len(by_receipt) == len(issues), "receipts must be unique"
    _check_sums(issues, initial, delta)
    for entry in entries:
        if isinstance(entry.operation, ReadCounter) and entry.is_ok:
            _check_reading(entry, by_receipt, initial, delta)


def _check_sums(issues: Sequence[Entry], initial: int, delta: int) -> None:
    acknowledged = [entry for entry in issues if entry.is_ok]
    attempts = sum(1 for entry in issues if not entry.is_failed)
    by_sum: dict[int, Entry] = {}
    for entry in acknowledged:
        other = by_sum.setdefault(entry.result, entry)
        if other is not entry:
            raise Inconsistent(
                "number_given_twice", f"two additions returned the same value:\n{format_entries([other, entry])}"
            )
        if not 1 <= (entry.result - initial) * delta <= attempts * delta * delta:
            raise Inconsistent(
                "number_out_of_bounds", f"only {attempts} additions were attempted:\n{format_entries([entry])}"
            )
    events = sorted(
        [(entry.called, entry) for entry in acknowledged] + [(entry.returned, entry) for entry in acknowledged],
        key=lambda event: event[0],
    )
    latest_addition: Entry | None = None
    for event, entry in events:
        if event == entry.called:
            if latest_addition is not None and (entry.result - latest_addition.result) * delta < 0:
                raise Inconsistent(
                    "number_given_twice",
                    f"sequential additions returned out-of-order values:\n{format_entries([latest_addition, entry])}",
                )
        elif latest_addition is None or (entry.result - latest_addition.result) * delta > 0:
            latest_addition = entry


def _check_reading(entry: Entry, by_receipt: dict[str, Entry], initial: int, delta: int) -> None:
    reading: Reading = entry.result
    expected = initial + delta * len(reading.receipts)
    if reading.value != expected:
        raise Inconsistent(
            "number_and_receipts",
            f"expected {expected} for {len(reading.receipts)} receipts:\n{format_entries([entry])}",
        )
    if reading.broken:
        raise Inconsistent("lost_receipt", f"some receipts were altered:\n{format_entries([entry])}")
    # Sort to keep the failure message deterministic.
    for receipt in sorted(reading.receipts):
        issue = by_receipt.get(receipt)
        if issue is None or issue.is_failed or issue.called > entry.returned:
            evidence = [entry] if issue is None else [issue, entry]
            raise Inconsistent("failed_receipt", f"receipt {receipt} should not exist:\n{format_entries(evidence)}")
    if entry.operation.is_local:
        return
    for receipt, issue in by_receipt.items():
        if issue.is_ok and issue.returned < entry.called and receipt not in reading.receipts:
            raise Inconsistent(
                "lost_receipt",
                f"{receipt} was acknowledged, but is missing afterwards:\n{format_entries([issue, entry])}",
            )
