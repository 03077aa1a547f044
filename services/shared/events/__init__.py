"""Events for other services: a transactional outbox and webhooks. See docs/shop/events.md."""
