"""Workloads that use multi-key transactions."""
