"""The tests of the demo use the store and the shop that the tests of the services have."""

from tests.services.conftest import attacked, cheap_hashes, shop, store

__all__ = ["attacked", "cheap_hashes", "shop", "store"]
