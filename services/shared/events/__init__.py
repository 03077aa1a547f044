"""Events for other services: a transactional outbox (`log.py`) and webhooks (`delivery.py`).

See docs/shop/events.md.
"""
