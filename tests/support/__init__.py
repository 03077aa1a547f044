"""The code that tests share. Begin with `rig/` for real processes, or `stores.py` for an embedded store.

`shop/` runs the shop inside the test's process. `fakes/` replaces disks, networks and clocks. `workloads/` records
histories of requests, and `checkers/` judges them.
"""
