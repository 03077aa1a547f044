"""Admin keys that no admin has created: the first one of a new cluster, and a new one for an operator who has lost all
others.

A person who may write into the data directory of a node can change all its data. So a file there is enough to get an
admin key. `kvstore access rescue` writes it, and the leader looks for it once a second. The file has only the hash of
the secret. The leader removes it after use, and ignores it after `ORDER_VALID_MS`. Otherwise a forgotten file could
bring a key back that somebody has removed.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec
from msgspec import Struct

from kvstore.protocol.errors import Refused
from kvstore.protocol.limits import check_mutation
from kvstore.protocol.model import SetAccess
from kvstore.state.access.keys import Access
from kvstore.system.env import Clock, Files, Log
from kvstore.system.shortage import lacked_by

ORDER_VALID_MS = 10 * 60 * 1000
_FILE = "admin-key.json"


class _Order(Struct, frozen=True):
    """The content of the file. `made_ms` is in milliseconds since 1970, by the clock of this machine."""

    name: str
    sha256: str
    made_ms: int


def order(files: Files, data_dir: str, name: str, sha256: bytes, made_ms: int) -> None:
    """Ask the node of this data directory for a new admin key. Raises OSError."""
    files.replace(f"{data_dir}/{_FILE}", msgspec.json.encode(_Order(name, sha256.hex(), made_ms)))


class AdminKeys:
    """Says which admin key the leader has to create now."""

    def __init__(self, files: Files, clock: Clock, log: Log, data_dir: str, first: SetAccess | None) -> None:
        """`first` creates the first access key, or is None if the cluster begins without any."""
        self._files = files
        self._clock = clock
        self._log = log
        self._path = f"{data_dir}/{_FILE}"
        self._first = first

    def wanted(self, access: Access) -> SetAccess | None:
        """Return the request that creates the key, or None."""
        if access.is_open:
            return self._first
        try:
            if not self._files.exists(self._path):
                return None
            found = msgspec.json.decode(self._files.read(self._path), type=_Order)
            if abs(self._clock.wall_ms() - found.made_ms) > ORDER_VALID_MS or found.name in access.by_name:
                self._files.remove(self._path)
                return None
            wanted = SetAccess(found.name, True, admin=True, secret=bytes.fromhex(found.sha256))
            check_mutation(wanted, 0)
            return wanted
        except (OSError, ValueError, Refused) as error:
            if lacked_by(error):
                return None  # the file is sound: check again when the shortage is over
            self._log.warning("admin_key_not_created", path=self._path, message=str(error))
            with suppress(OSError):
                self._files.remove(self._path)  # otherwise there would be a warning each second
            return None
