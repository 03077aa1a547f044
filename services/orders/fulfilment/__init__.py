"""Background work on fulfilment: holds for blocked customers (`blocked_customers.py`), and marking old parcels as
delivered (`old_parcels.py`). For shipments and returns, begin with `rules/fulfilment_rules.py`.
"""
