"""A wallet with transfers, statements in commit order, and a watcher. Run `python examples/wallet.py`."""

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
    """Transfer money and record it in both statements. Raise `kvstore.OutOfRange` if funds are insufficient."""
    if cents <= 0:
        raise ValueError("the amount must be positive")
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
        for change in islice(changes, 2):  # a watch never ends by itself
            print(f"{change.key!r} now has {change.value} cents")
    for item in entries.scan(prefix="ada"):
        print(item.value)
