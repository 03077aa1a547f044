from tests.services.conftest import cheap_hashes, shop, store, target_cluster

__all__ = ["cheap_hashes", "shop", "store", "target_cluster"]
