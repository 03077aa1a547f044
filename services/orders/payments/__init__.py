"""Payments and refunds. Start with `payment_jobs.py`, which calls the provider. `inbox.py` receives webhooks, and
`lost_webhooks.py`, `reconciliation_rounds.py` and `unknown_payments.py` recover missed events and payments. The rules
are in `rules/payment_rules.py`, and the adapters in `providers/`.
"""
