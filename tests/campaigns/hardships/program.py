"""Takes one order after the other, like a small shop:
`python -m tests.campaigns.hardships.program ENDPOINTS NAMES_FILE`.

Prints a line for each order that the store has acknowledged: the order's number, and the time on the system's monotonic
clock in seconds. Errors on the way go to standard error.
"""

from __future__ import annotations

import itertools
import sys
import time
from pathlib import Path

import kvstore
from kvstore import Add, Compare, Put, Relation, Target
from tests.campaigns.hardships.names import look_up_names_in

STOCK = b"stock/cup"
ORDERS = b"order/"
# Pause between two attempts at one order. It is needed because an error may come at once ("no leader is known").
PAUSE_S = 0.05


def take(kv: kvstore.SyncClient, number: int) -> None:
    """Take one cup from stock and write the order, or neither. Calling it again for the same order is safe."""
    order = ORDERS + b"%09d" % number
    kv.txn(
        compare=[Compare(order, Target.CREATE_REVISION, Relation.EQUAL, 0)],
        success=[Add(STOCK, -1, min=0), Put(order, b"1 cup")],
    )


def main(endpoints: str, names: str) -> None:
    look_up_names_in(Path(names))
    with kvstore.connect_sync(endpoints) as kv:
        for number in itertools.count():
            while True:
                try:
                    take(kv, number)
                except (kvstore.Unavailable, kvstore.OutcomeUnknown) as error:
                    # If the order was taken after all, the next attempt finds it and changes nothing.
                    print(f"order {number}: {error}", file=sys.stderr, flush=True)
                    time.sleep(PAUSE_S)
                else:
                    break
            print(number, time.monotonic(), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
