"""Bank checker: transfers between accounts never create or destroy money.

A transfer atomically debits one account, credits another and writes a ledger entry. Rules:

- `total`: every snapshot of the accounts shows the same total.
- `overdrawn`: no balance is negative.
- `balances_and_ledger`: the balances match the ledger in the same snapshot. This catches duplicate and partial
  transfers.
- `lost_transfer`: the ledger contains, unaltered, every transfer acknowledged before the read started. Local reads may
  be stale, so they are allowed to miss transfers.
- `failed_transfer`: the ledger contains no transfer that is known to have failed or had not been requested.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct

from tests.support.checkers.history import Entry, format_entries
from tests.support.checkers.verdict import Inconsistent


class Transfer(Struct, frozen=True, gc=False):
    id: str
    source: str
    target: str
    amount: int

    def __str__(self) -> str:
        return f"transfer {self.id}: {self.amount} from {self.source} to {self.target}"

    def text(self) -> bytes:
        """Return the ledger entry."""
        return f"{self.source} {self.target} {self.amount}".encode()


class ReadAccounts(Struct, frozen=True, gc=False):
    """Atomically read all accounts and, optionally, the ledger. The result is a `Statement`."""

    with_ledger: bool = False
    is_local: bool = False
    method: str = ""  # for display only

    def __str__(self) -> str:
        return (
            f"read all accounts{' and the ledger' if self.with_ledger else ''}"
            f"{' at a replica' if self.is_local else ''}{f' by {self.method}' if self.method else ''}"
        )


class Statement(Struct, frozen=True):
    balances: Mapping[str, int]
    ledger: Mapping[str, bytes] | None = None

    def __str__(self) -> str:
        balances = " ".join(f"{account}={amount}" for account, amount in sorted(self.balances.items()))
        return balances if self.ledger is None else f"{balances}, {len(self.ledger)} ledger entries"


def check_bank(entries: Sequence[Entry], initial: Mapping[str, int]) -> None:
    transfers = {entry.operation.id: entry for entry in entries if isinstance(entry.operation, Transfer)}
    for entry in entries:
        if isinstance(entry.operation, ReadAccounts) and entry.is_ok:
            _check_balances(entry, initial)
            if entry.result.ledger is not None:
                _check_ledger(entry, initial, transfers)


def _check_balances(entry: Entry, initial: Mapping[str, int]) -> None:
    balances: Mapping[str, int] = entry.result.balances
    if sorted(balances) != sorted(initial):
        raise Inconsistent("total", f"expected the accounts {', '.join(sorted(initial))}:\n{format_entries([entry])}")
    total = sum(balances.values())
    expected = sum(initial.values())
    if total != expected:
        raise Inconsistent("total", f"the total is {total} instead of {expected}:\n{format_entries([entry])}")
    for account, balance in sorted(balances.items()):
        if balance < 0:
            raise Inconsistent("overdrawn", f"{account} has a balance of {balance}:\n{format_entries([entry])}")


def _check_ledger(read: Entry, initial: Mapping[str, int], transfers: Mapping[str, Entry]) -> None:
    statement: Statement = read.result
    assert statement.ledger is not None
    expected = dict(initial)
    for id, text in sorted(statement.ledger.items()):
        transfer = transfers.get(id)
        if transfer is None or transfer.is_failed or transfer.called > read.returned:
            evidence = [read] if transfer is None else [transfer, read]
            raise Inconsistent("failed_transfer", f"ledger entry {id} should not exist:\n{format_entries(evidence)}")
        if text != transfer.operation.text():
            raise Inconsistent(
                "lost_transfer", f"ledger entry {id} contains {text!r}:\n{format_entries([transfer, read])}"
            )
        expected[transfer.operation.source] -= transfer.operation.amount
        expected[transfer.operation.target] += transfer.operation.amount
    if not read.operation.is_local:
        for id, transfer in transfers.items():
            if transfer.called > read.called:
                break  # entries are in call order
            if transfer.is_ok and transfer.returned < read.called and id not in statement.ledger:
                raise Inconsistent(
                    "lost_transfer",
                    f"acknowledged transfer {id} is missing from the ledger:\n{format_entries([transfer, read])}",
                )
    if expected != dict(statement.balances):
        balances = " ".join(f"{account}={amount}" for account, amount in sorted(expected.items()))
        raise Inconsistent(
            "balances_and_ledger",
            f"the balances do not match the ledger, expected {balances}:\n{format_entries([read])}",
        )
