"""The addresses of the services and stores of `make run`. Commands use them as defaults."""

from __future__ import annotations

from pathlib import Path
from typing import Final
from urllib.parse import quote

from msgspec import Struct

from services.shared.private_files import ADMIN, access_key
from services.shared.store.owners import Service

USERS_PORT, ORDERS_PORT = 8001, 8002
USERS_URL: Final = f"http://127.0.0.1:{USERS_PORT}"
ORDERS_URL: Final = f"http://127.0.0.1:{ORDERS_PORT}"
EXAMPLES: Final = "examples"  # the access key for programs of your own
USERS_STORE: Final = "users-store"  # with `make run STORES=2`: a directory in `data`, and a line of the Procfile


class LocalStore(Struct, frozen=True):
    """The nodes that `kvstore dev --data-dir DIRECTORY` runs at these addresses."""

    directory: Path
    endpoints: str

    @property
    def access(self) -> Path:
        """The directory with a file for each access key."""
        return self.directory.absolute() / "access"

    def url(self, key: str) -> str:
        """Return the URL with the access key of this name, and make its file if that is missing. If the store has no
        access keys, return only the addresses of its nodes. Raises `kvstore.StartupError`."""
        if not (self.access / ADMIN).exists():
            return self.endpoints
        access_key(self.access, key)
        return self.url_with_file(key)

    def url_with_file(self, key: str) -> str:
        return f"kvstore://{self.endpoints}?secret_file={quote(str(self.access / key))}"


FIRST: Final = LocalStore(Path("data"), "127.0.0.1:7421,127.0.0.1:7422,127.0.0.1:7423")
OF_USERS: Final = LocalStore(FIRST.directory / USERS_STORE, "127.0.0.1:7521,127.0.0.1:7522,127.0.0.1:7523")


def local_store(service: Service) -> LocalStore:
    """Return the store of a service."""
    return OF_USERS if service is Service.USERS and OF_USERS.directory.exists() else FIRST
