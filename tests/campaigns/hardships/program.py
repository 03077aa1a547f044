"""A client that takes orders in a loop: `python -m tests.campaigns.hardships.program ENDPOINTS NAMES_FILE`.

For each acknowledged order, it prints the order number and the monotonic time in seconds. Errors go to standard error.
"""

from __future__ import annotations

import itertools
import sys
import time
from pathlib import Path

import kvstore
from kvstore import Add, Compare, Put, Relation, Target
from tests.campaigns.hardships.resolver import install_resolver

STOCK = b"stock/cup"
ORDERS = b"order/"
# Avoids a busy loop when requests fail immediately, as they may while there is no leader.
RETRY_DELAY_S = 0.05


def take_order(kv: kvstore.SyncClient, number: int) -> None:
    """Atomically decrement the stock and write the order. This is idempotent for each order number."""
    order = ORDERS + b"%09d" % number
    kv.txn(
        compare=[Compare(order, Target.CREATE_REVISION, Relation.EQUAL, 0)],
        success=[Add(STOCK, -1, min=0), Put(order, b"1 cup")],
    )


def main(endpoints: str, names_file: str) -> None:
    install_resolver(Path(names_file))
    with kvstore.connect_sync(endpoints) as kv:
        for number in itertools.count():
            while True:
                try:
                    take_order(kv, number)
                except (kvstore.Unavailable, kvstore.OutcomeUnknown) as error:
                    # If the order was committed after all, the retry changes nothing.
                    print(f"order {number}: {error}", file=sys.stderr, flush=True)
                    time.sleep(RETRY_DELAY_S)
                else:
                    break
            print(number, time.monotonic(), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
