"""Tests the adapter of Stripe against a Stripe that others wrote, and against Stripe's OpenAPI file."""
