"""Benchmarks of the store and the shop, explained in README.md. The tests import this package, but not the reverse.

Importing it clears the shell's settings, so it must be imported before any module that reads a setting on import.
"""

from bench.rig.environment import clear_inherited_settings

clear_inherited_settings()
