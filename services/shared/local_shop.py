"""Addresses of the services and stores that `make run` starts, which commands use as defaults."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Final
from urllib.parse import quote

from msgspec import Struct

import kvstore
from services.shared.private_files import ADMIN, access_key
from services.shared.store.owners import Service

USERS_PORT = 8001
ORDERS_PORT = 8002
USERS_URL: Final = f"http://127.0.0.1:{USERS_PORT}"
ORDERS_URL: Final = f"http://127.0.0.1:{ORDERS_PORT}"
EXAMPLES_KEY: Final = "examples"  # the access key for example programs
USERS_STORE: Final = "users-store"  # directory and Procfile entry used by `make run STORES=2`
CLUSTER_FILE: Final = "cluster.json"  # written by `kvstore dev` while it runs
# A local shop ignores these variables, because inherited values could point to another cluster.
STORE_VARIABLES: Final = ("KVSTORE_URL", "KVSTORE_ENDPOINTS", "KVSTORE_USERS_URL", "KVSTORE_CLUSTER_FILE")


class LocalStore(Struct, frozen=True):
    """A cluster started by `kvstore dev --data-dir DIRECTORY`."""

    directory: Path
    endpoints: str

    @property
    def access(self) -> Path:
        """The directory of access key files."""
        return self.directory.absolute() / "access"

    def with_current_nodes(self) -> LocalStore:
        """Return the store with the addresses that `kvstore dev` has published, or unchanged if there are none."""
        try:
            return LocalStore(self.directory, json.loads((self.directory / CLUSTER_FILE).read_bytes())["endpoints"])
        except FileNotFoundError:
            return self

    def url(self, key: str) -> str:
        """Return a URL that uses the named access key, creating its file if needed. Raises `kvstore.StartupError`.

        If the store has no access keys, return just the endpoints.
        """
        if not (self.access / ADMIN).exists():
            return self.endpoints
        access_key(self.access, key)
        return self.url_with_file(key)

    def require_running(self) -> None:
        """Raise `kvstore.StartupError` if this directory's node is stopped, because anyone may then hold its port.

        This tests RocksDB's lock. The node's own `flock` cannot be tested without making a starting node fail.
        """
        for path in self.directory.glob("n1/state/state-*/LOCK"):
            with path.open("rb") as file:
                try:
                    os.lockf(file.fileno(), os.F_TEST, 0)
                except (BlockingIOError, PermissionError):  # C libraries differ in how they report a held lock
                    return
        raise kvstore.StartupError(f"the store in {self.directory.absolute()} is not running: start this shop first")

    def url_with_file(self, key: str) -> str:
        return f"kvstore://{self.endpoints}{self.key_query(key)}"

    def key_query(self, key: str) -> str:
        return f"?secret_file={quote(str(self.access / key))}"


# Never list an address that a node might not hold, because any local user who listens there receives the access key.
MAIN_STORE: Final = LocalStore(Path("data"), "127.0.0.1:7421")
SEPARATE_USERS_STORE: Final = LocalStore(MAIN_STORE.directory / USERS_STORE, "127.0.0.1:7521")


def local_store(service: Service) -> LocalStore:
    is_separate = service is Service.USERS and SEPARATE_USERS_STORE.directory.exists()
    return (SEPARATE_USERS_STORE if is_separate else MAIN_STORE).with_current_nodes()
