"""Benchmarks of kvstore: a load generator for the native protocol, other stores to compare with, and micro-benchmarks.

`python -m bench core` compares. `python -m bench micro` measures single functions. README.md explains each figure.
Begin in `commands/`. The load comes from `store/`, `web/` and `sale/`, and `peers/` has the systems that we compare
with. The product never imports this package.
"""
