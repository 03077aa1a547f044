"""Events for other services: the log, its readers, and webhooks. docs/shop/events.md explains them."""
