"""Each release has an archive that contains the data of a small shop, as written by that release.

| path | contents |
|---|---|
| `store/` | the data directory of a single-node store |
| `shop.backup` | a backup of that store |
| `backups/`, `age.key` | since 3.0.0: a follower's signed backups of another store, and their private key |
| `erased-accounts` | the user service's list of erased accounts |
| `psp/` | the sandbox payment provider's records |
| `facts.json` | the serialised `Manifest` |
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


class Manifest(Struct, frozen=True):
    """The archived shop's credentials, and the data that later versions must find.

    The keys and password protect nothing but this archive.

    - `secrets`: the master keys, by environment variable.
    - `admin`, `customer`, `erased`: email addresses of accounts, which all use `password`.
    - `orders`: order ids, by scenario.
    - `answers`: the order service's responses to the admin, by path. None depends on the current time. Order overviews
      are reduced to their grants, balance and withdrawals.
    - `own_responses`: the user service's responses to the customer, by path.
    - `redis`: replies, by command.
    - `second_factors`: TOTP secrets, by staff email address.
    - `stock`: stock levels, by SKU. Empty for 1.0.0, whose levels are read from its records.
    - `api_key`: the secret of an API key that can read orders. Empty for 1.0.0.
    - `images`: SHA-256 digests of the uploaded images as served, by path. Since 3.0.0.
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


def pack(directory: Path, manifest: Manifest, archive: Path) -> None:
    """Archive `manifest` and the contents of `directory`, except for RocksDB's diagnostic logs.

    `DOWNTIME` is left out too, so that the records with a TTL survive however old the archive gets. The store's log
    ends in megabytes of zeros, so trailing zeros are stripped and each file's size is saved in its comment.
    """
    (directory / "facts.json").write_bytes(msgspec.json.encode(manifest))
    archive.parent.mkdir(exist_ok=True)
    with zipfile.ZipFile(archive, "w") as file:
        for path in sorted(directory.rglob("*")):
            if path.is_file() and not path.name.startswith(("LOG", "DOWNTIME")):
                entry, content = zipfile.ZipInfo(str(path.relative_to(directory))), path.read_bytes()
                entry.comment = b"%d" % len(content)
                file.writestr(entry, content.rstrip(b"\0"), zipfile.ZIP_DEFLATED, 9)


def unpack(archive: Path, directory: Path) -> Manifest:
    """Extract an archive into `directory` with owner-only permissions, and return its manifest."""
    with zipfile.ZipFile(archive) as file:
        for entry in file.infolist():
            os.truncate(file.extract(entry, directory), int(entry.comment))
    for path in directory.rglob("*"):
        path.chmod(0o700 if path.is_dir() else 0o600)
    return msgspec.json.decode((directory / "facts.json").read_bytes(), type=Manifest)
