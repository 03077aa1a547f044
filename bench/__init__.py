"""Benchmarks of the store and the shop, explained in README.md. The product never imports this package."""
