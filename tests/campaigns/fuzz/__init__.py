"""Fuzzes both services with requests generated from their OpenAPI documents.

`python -m tests.campaigns.fuzz` runs the full campaign, and `make test` runs a short version.
"""
