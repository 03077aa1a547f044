"""Benchmarks of kvstore: a load generator for the native protocol, other stores to compare with, and micro-benchmarks.

Begin in `commands/`; README.md explains each figure. The load comes from `store/`, `sale/` and `visit/`, and
`peers/` has the systems that we compare with. Nodes and shops are started with `tests/support/rig`. The product never
imports this package.
"""
