"""Checkers of the workloads that use transactions over several keys."""
