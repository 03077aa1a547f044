"""Checkers for the Redis workloads."""
