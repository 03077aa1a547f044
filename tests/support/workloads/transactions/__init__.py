"""Workloads that use transactions over several keys."""
