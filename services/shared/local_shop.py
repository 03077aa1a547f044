"""Addresses of the services and stores that `make run` starts, which commands use as defaults."""

from __future__ import annotations

from pathlib import Path
from typing import Final
from urllib.parse import quote

from msgspec import Struct

from services.shared.private_files import ADMIN, access_key
from services.shared.store.owners import Service

USERS_PORT = 8001
ORDERS_PORT = 8002
USERS_URL: Final = f"http://127.0.0.1:{USERS_PORT}"
ORDERS_URL: Final = f"http://127.0.0.1:{ORDERS_PORT}"
EXAMPLES_KEY: Final = "examples"  # the access key for example programs
USERS_STORE: Final = "users-store"  # directory and Procfile entry used by `make run STORES=2`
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

    def url(self, key: str) -> str:
        """Return a URL that uses the named access key, creating its file if needed. Raises `kvstore.StartupError`.

        If the store has no access keys, return just the endpoints.
        """
        if not (self.access / ADMIN).exists():
            return self.endpoints
        access_key(self.access, key)
        return self.url_with_file(key)

    def url_with_file(self, key: str) -> str:
        return f"kvstore://{self.endpoints}{self.key_query(key)}"

    def key_query(self, key: str) -> str:
        return f"?secret_file={quote(str(self.access / key))}"


def _possible_endpoints(first_port: int) -> str:
    """Return all nine client addresses of a `kvstore dev`, because any of its nodes may have been replaced."""
    return ",".join(f"127.0.0.1:{port}" for port in range(first_port, first_port + 9))


MAIN_STORE: Final = LocalStore(Path("data"), _possible_endpoints(7421))
SEPARATE_USERS_STORE: Final = LocalStore(MAIN_STORE.directory / USERS_STORE, _possible_endpoints(7521))


def local_store(service: Service) -> LocalStore:
    return SEPARATE_USERS_STORE if service is Service.USERS and SEPARATE_USERS_STORE.directory.exists() else MAIN_STORE
