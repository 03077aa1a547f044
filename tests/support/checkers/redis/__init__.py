"""Checkers of the workloads that use Redis's protocol."""
