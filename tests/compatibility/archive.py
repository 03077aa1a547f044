"""The archive of a release: the data of a small shop, as that version wrote them.

| in the archive | holds |
|---|---|
| `store/` | the data directory of a store with one node |
| `shop.backup` | a backup of this store |
| `backups/`, `age.key` | since 3.0.0: a follower's signed backups of another store, and their private key |
| `erased-accounts` | the user service's list |
| `psp/` | the books of the sandbox payment provider |
| `facts.json` | `Facts` |
"""

from __future__ import annotations

import os
import zipfile
from pathlib import Path
from typing import Any, Final
from uuid import UUID

import msgspec
from msgspec import Struct

RELEASES: Final = Path(__file__).parent / "releases"


class Facts(Struct, frozen=True):
    """The secrets of the shop, and the data that a later version must find. The keys and the password are made for
    this archive, and protect nothing else.

    - `secrets`: the master keys, by the names of their variables.
    - `admin`, `customer`, `erased`: emails. All these accounts have the `password`.
    - `orders`: ids, by what has happened to the order.
    - `answers`: what the order service has answered the admin, by path. None of them changes with time.
      Of an order's overview, only the grants, the balance and the withdrawals are kept.
    - `own_responses`: what the user service has answered the customer.
    - `redis`: commands, each with its reply.
    - `second_factors`: the secret of the authenticator app, by the email of staff who have one.
    - `stock`: the figures that staff saw, by SKU. 1.0.0 has them in its records.
    - `api_key`: the secret of a key that may read orders. 1.0.0 has none.
    - `images`: the SHA-256 of uploaded images as the shop served them, by path. Since 3.0.0.
    - `devices`: the values of the keys `("devices", UUID)`, by UUID. Since 3.0.0.
    """

    secrets: dict[str, str]
    password: str
    admin: str
    customer: str
    erased: str
    orders: dict[str, int]
    answers: dict[str, Any]
    own_responses: dict[str, Any] = msgspec.field(name="own_answers")
    redis: dict[str, str]
    second_factors: dict[str, str] = {}
    stock: dict[str, dict[str, int]] = {}
    api_key: str = ""
    images: dict[str, str] = {}
    devices: dict[UUID, str] = {}


def pack(directory: Path, facts: Facts, archive: Path) -> None:
    """Write the facts and all that is in the directory into an archive, apart from the diagnostic log of RocksDB.

    The store's log ends with megabytes of zeros. So each file loses its last zeros, and has its size as a comment."""
    (directory / "facts.json").write_bytes(msgspec.json.encode(facts))
    archive.parent.mkdir(exist_ok=True)
    with zipfile.ZipFile(archive, "w") as file:
        for path in sorted(directory.rglob("*")):
            if path.is_file() and not path.name.startswith("LOG"):
                entry, content = zipfile.ZipInfo(str(path.relative_to(directory))), path.read_bytes()
                entry.comment = b"%d" % len(content)
                file.writestr(entry, content.rstrip(b"\0"), zipfile.ZIP_DEFLATED, 9)


def unpack(archive: Path, directory: Path) -> Facts:
    """Write the files of an archive into a directory, private as they were. Return its facts."""
    with zipfile.ZipFile(archive) as file:
        for entry in file.infolist():
            os.truncate(file.extract(entry, directory), int(entry.comment))
    for path in directory.rglob("*"):
        path.chmod(0o700 if path.is_dir() else 0o600)
    return msgspec.json.decode((directory / "facts.json").read_bytes(), type=Facts)
