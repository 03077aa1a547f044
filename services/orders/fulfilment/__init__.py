"""Background fulfilment jobs. For shipments and returns, see `rules/fulfilment_rules.py`."""
