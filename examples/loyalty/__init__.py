"""Loyalty points: a service that runs alongside the shop. docs/shop/your-service.md explains how to run it."""
