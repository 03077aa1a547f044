"""Suites of others, and programs of others, that show whether Redis clients can use the gateway."""
