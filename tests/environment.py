"""The secrets of all tests. `tests/conftest.py` puts them into the environment, so that processes get them as well.
Otherwise, services that tests start would make files with secrets in the working directory."""

from __future__ import annotations

from typing import Final

SECRETS: Final = {
    "USERS_MASTER_KEY": "a-master-key-that-only-tests-have",
    "ORDERS_MASTER_KEY": "the-master-key-of-orders-in-tests",
    "USERS_EVENTS_SECRET": "what-users-tells-orders-in-tests",
    "STORE_CREDIT_SECRET": "what-moves-store-credit-in-tests",
    "KVSTORE_CLUSTER_FILE": "none",  # each test has another cluster, and all have the same working directory
    "SANDBOX_PSP_API_KEY": "sk_tests",
    "SANDBOX_PSP_WEBHOOK_SECRETS": "the-webhook-secret-of-the-tests",
    "SEED_PASSWORD": "walk-the-shop-42",
    "SHOPPERS_PASSWORD": "shoppers buy things",
}
