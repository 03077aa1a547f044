"""Events for other services. Begin with `log.py`, the transactional outbox. `delivery.py` sends its events to
subscribers as webhooks. docs/shop/events.md is the guide.
"""
