"""Reuse the store and shop fixtures of the service tests."""

from tests.services.conftest import attacked, cheap_hashes, shop, store

__all__ = ["target_cluster", "cheap_hashes", "shop", "store"]
