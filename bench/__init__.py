"""Benchmarks of kvstore: a load generator for the native protocol, other stores to compare with, and micro-benchmarks.

`__main__.py` lists the commands, and README.md explains each figure. Nodes and shops are started with
`tests/support/rig`. The product never imports this package.
"""
