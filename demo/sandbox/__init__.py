"""A payment provider for tests (`python -m services sandbox-psp`). It runs as its own process, and fails on demand."""
