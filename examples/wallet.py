"""A wallet: transfers, a statement in the order of commits, and a watcher. Run `python examples/wallet.py`."""

from dataclasses import dataclass
from itertools import islice

import kvstore


@dataclass
class Entry:
    other: str
    cents: int


kv = kvstore.open_embedded_sync("wallet.data")  # or kvstore.connect_sync()
balances = kv.collection("balances", int)
entries = kv.collection("entries", Entry)


def transfer(payer: str, payee: str, cents: int) -> None:
    """Move money, and note it in both statements. If the payer has too little, raise `kvstore.OutOfRange`."""
    if cents <= 0:
        raise ValueError("a transfer needs at least one cent")
    with kv.transaction() as txn:  # all four writes take effect, or none
        balances.within(txn).add(payer, -cents, min=0)
        balances.within(txn).add(payee, cents)
        entries.within(txn).append(Entry(payee, -cents), prefix=payer)
        entries.within(txn).append(Entry(payer, cents), prefix=payee)


with kv:
    balances.add("ada", 1000)
    with balances.watch(prefix="grace") as changes:
        transfer("ada", "grace", 300)
        transfer("grace", "ada", 50)
        for change in islice(changes, 2):  # without islice, it waits for more
            print(f"{change.key!r} now has {change.value} cents")
    for item in entries.scan(prefix="ada"):
        print(item.value)
