"""The surroundings of all tests and campaigns: their working directory, and their secrets.

The shop's programs read and write `data/` in their working directory. In the checkout, that folder belongs to
`make run`. So no test or campaign runs them there: `tests/repository/test_working_directory.py` checks that.
"""

from __future__ import annotations

import atexit
import functools
import os
import shutil
import tempfile
from pathlib import Path
from typing import Final

# `tests/conftest.py` puts them into the environment, so that processes get them as well.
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


@functools.cache
def work_folder() -> Path:
    """Return the working directory for this process and the programs that it starts. It is empty at first, and is
    deleted at the end. From now on, `PYTHONPATH` leads those programs to the code of this checkout."""
    checkout = str(Path(__file__).parents[2])
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (checkout, os.environ.get("PYTHONPATH"))))
    folder = tempfile.mkdtemp(prefix="kvstore-tests-")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return Path(folder)
