"""Shared test helpers. Start with `rig/` for real processes, or `shop/` for an in-process shop."""
