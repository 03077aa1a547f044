"""`python -m bench.sale.short_retention SECONDS orders …`: a program of the shop that keeps its records only briefly.

A real shop deletes idempotency records after a day, and events after 35 days. From then on, each sale also pays for
the deletions of an earlier one. With a retention of some seconds, a benchmark gets into this steady state at once.
The product has no such option, because it would break the promises of the API.
"""

from __future__ import annotations

import sys

import kvstore
from services.__main__ import main
from services.orders.payments import inbox
from services.shared.events import delivery, log
from services.shared.store import idempotency

_SWEEPS_IN_A_RETENTION = 10

if __name__ == "__main__":
    retention_s = int(sys.argv.pop(1))
    short = {
        (idempotency, "_TTL"): kvstore.lease_for(retention_s),
        (inbox, "INBOX_KEPT_S"): retention_s,
        (log, "RETENTION_S"): retention_s,
        (delivery, "_FIRST_SWEEP_S"): 0,
        (delivery, "_SWEEP_EVERY_S"): retention_s / _SWEEPS_IN_A_RETENTION,
    }
    for (module, name), value in short.items():
        assert hasattr(module, name), f"{module.__name__} has no {name} any more"
        setattr(module, name, value)
    main()
