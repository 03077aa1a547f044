"""The tests and campaigns. pytest imports this package first, before any module that reads a setting on import."""

import bench  # noqa: F401 - clears the shell's settings
