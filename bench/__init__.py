"""Benchmarks of the store and the shop. README.md explains each figure.

`commands/` contains the entry points. `store/`, `sale/`, `visit/` and `crowd/` generate the load, and `peers/` runs the
systems that we compare against. Nodes and shops are started with `tests/support/rig`. The product never imports this
package.
"""
