"""Where the shop of `make run` has its stores. A command uses them if nobody tells it of another store."""

from __future__ import annotations

from pathlib import Path
from typing import Final
from urllib.parse import quote

from msgspec import Struct

from services.shared.private_files import ADMIN, access_key
from services.shared.store.owners import Service


class LocalStore(Struct, frozen=True):
    """The three nodes that `kvstore dev --data-dir DIRECTORY --base-port PORT` runs."""

    directory: Path
    base_port: int

    @property
    def access(self) -> Path:
        """The directory with a file for each access key."""
        return self.directory / "access"

    @property
    def endpoints(self) -> str:
        return ",".join(f"127.0.0.1:{self.base_port + 10 + number}" for number in range(3))

    def url(self, key: str) -> str:
        """Return the URL with the access key of this name. If the store has no access keys, return only the addresses
        of its nodes. Raises `kvstore.StartupError`."""
        if not (self.access / ADMIN).exists():
            return self.endpoints
        access_key(self.access, key)
        return f"kvstore://{self.endpoints}?secret_file={quote(str((self.access / key).absolute()))}"


FIRST: Final = LocalStore(Path("data"), 7411)
OF_USERS: Final = LocalStore(Path("data/users-store"), 7511)  # only with `make run STORES=2`


def local_store(service: Service) -> LocalStore:
    """Return the store of a service."""
    return OF_USERS if service is Service.USERS and OF_USERS.directory.exists() else FIRST
