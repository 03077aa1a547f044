"""Shared test helpers. Start with `rig/` for real processes, or `stores.py` for an embedded store.

`shop/` runs the shop in the test process. `fakes/` replaces disks, networks and clocks. `workloads/` records operation
histories, and `checkers/` verifies them.
"""
