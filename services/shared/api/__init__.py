"""Declared endpoints, their OpenAPI document, pagination and ETags. Begin with `endpoints.py`."""
