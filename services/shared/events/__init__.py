"""Events for other services: the log, its readers, and webhooks. docs/events.md explains them."""
