"""Importing this package clears the shell's settings.

pytest, the campaigns and the benchmarks all import it first, before any module that reads a setting on import.
"""

from tests.support.environment import clear_inherited_settings

clear_inherited_settings()
