"""The working directory and secrets shared by all tests and campaigns.

The shop's programs use `data/` in their working directory. In the checkout, that directory belongs to `make run`, so
tests must run them elsewhere. `tests/repository/test_working_directory.py` enforces this.
"""

from __future__ import annotations

import atexit
import functools
import os
import shutil
import tempfile
from pathlib import Path
from typing import Final

# `tests/conftest.py` exports these, so that subprocesses inherit them.
SECRETS: Final = {
    "USERS_MASTER_KEY": "a-master-key-that-only-tests-have",
    "ORDERS_MASTER_KEY": "the-master-key-of-orders-in-tests",
    "USERS_EVENTS_SECRET": "what-users-tells-orders-in-tests",
    "STORE_CREDIT_SECRET": "what-moves-store-credit-in-tests",
    "KVSTORE_CLUSTER_FILE": "none",  # tests share a working directory, but not a cluster
    "SANDBOX_PSP_API_KEY": "sk_tests",
    "SANDBOX_PSP_WEBHOOK_SECRETS": "the-webhook-secret-of-the-tests",
    "SEED_PASSWORD": "walk-the-shop-42",
    "SHOPPERS_PASSWORD": "shoppers buy things",
}


@functools.cache
def working_directory() -> Path:
    """Return a temporary working directory for this process and its children, which is deleted on exit.

    The first call also adds the checkout to `PYTHONPATH`, so that child processes can import its code.
    """
    checkout = str(Path(__file__).parents[2])
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (checkout, os.environ.get("PYTHONPATH"))))
    directory = tempfile.mkdtemp(prefix="kvstore-tests-")
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    return Path(directory)
