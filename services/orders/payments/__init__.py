"""Payments and refunds. Start with `payment_jobs.py`. The rules are in `rules/`, and the adapters in `providers/`."""
