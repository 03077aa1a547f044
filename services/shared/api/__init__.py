"""Endpoint declarations, OpenAPI generation, pagination and ETags. Start with `endpoints.py`."""
