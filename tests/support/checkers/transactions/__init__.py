"""Checkers for the multi-key transaction workloads."""
