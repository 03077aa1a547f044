"""`python -m bench.sale.short_retention SECONDS orders …`: run a shop process with a short retention period.

A real shop deletes idempotency records after a day and events after 35 days. From then on, each sale also bears the
cost of deleting an earlier one's records. A retention of a few seconds reaches this steady state immediately. The shop
has no such option, because it would break the API's guarantees.
"""

from __future__ import annotations

import sys

import kvstore
from services.__main__ import main
from services.orders.payments import inbox
from services.shared.events import delivery, log
from services.shared.store import idempotency

_SWEEPS_PER_RETENTION = 10

if __name__ == "__main__":
    retention_s = int(sys.argv.pop(1))
    overrides = {
        (idempotency, "_LEASE"): kvstore.lease_for(retention_s),
        (inbox, "INBOX_TTL_S"): retention_s,
        (log, "RETENTION_S"): retention_s,
        (delivery, "_FIRST_SWEEP_DELAY_S"): 0,
        (delivery, "_SWEEP_EVERY_S"): retention_s / _SWEEPS_PER_RETENTION,
    }
    for (module, name), value in overrides.items():
        assert hasattr(module, name), f"{module.__name__} no longer defines {name}"
        setattr(module, name, value)
    main()
