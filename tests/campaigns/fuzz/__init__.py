"""Fuzzes both services with requests generated from their OpenAPI documents: `make verify NAME=fuzz`."""
