"""`python -m bench features`: the workloads, and an adapter for each system and interface."""
