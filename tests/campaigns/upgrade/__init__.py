"""Upgrades the shop and rolls it back while it sells. See "Upgrading the shop" in docs/develop/testing.md."""
