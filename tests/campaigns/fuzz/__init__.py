"""Fuzzes both services with requests made from their own OpenAPI documents.

`python -m tests.campaigns.fuzz` runs it for minutes, and `make test` for a short time.
"""
