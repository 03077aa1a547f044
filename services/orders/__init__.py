"""The order service: the catalogue, checkout, orders, payments and fulfilment. `app.py` and `worker.py` assemble it."""
