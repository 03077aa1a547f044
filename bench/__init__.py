"""Benchmarks of the store and the shop, explained in README.md. The product never imports this package."""

import tests  # noqa: F401 - clears the shell's settings
