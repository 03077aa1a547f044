"""The order service and its worker. Start with `checkout/placement.py`, then read `rules/draft.py`.

| layer | contents |
|---|---|
| assembly | `app.py` (the service), `worker.py` and `jobs.py` (the worker), `user_events.py`, `command.py` |
| HTTP | `api/` |
| features | `catalogue/` `prices/` `checkout/` `order/` `payments/` `providers/` `fulfilment/` `invoices/` |
| | `limited_releases/` `emails/` `staff/` `privacy/` `migrations/` |
| rules | `rules/`: pure functions that change an order |
| records | `records/`, and the payment provider interface (`providers/provider.py`) |

No layer imports a higher one (`tests/repository/test_layers.py`).
"""
