"""Creates a new cluster's first admin key, and rescue keys for operators who have lost theirs.

Anyone with write access to a node's data directory can already change all its data, so a file there is sufficient
authorisation. `kvstore access rescue` writes the file, which contains only the hash of the secret, and the leader polls
for it once a second. The file is deleted after use and expires after `RESCUE_TTL_MS`, so that a forgotten file cannot
recreate a key that has since been removed.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import msgspec
from msgspec import Struct

from kvstore.protocol.errors import Refused
from kvstore.protocol.limits import check_mutation
from kvstore.protocol.model import SetAccess
from kvstore.state.access.keys import Access
from kvstore.system.env import Clock, Files, Log
from kvstore.system.shortage import exhausted_resource

RESCUE_TTL_MS = 10 * 60 * 1000
_FILE = "admin-key.json"


class _RescueFile(Struct, frozen=True):
    """The contents of the rescue file. `made_ms` is a Unix time in milliseconds, from the local clock."""

    name: str
    sha256: str
    made_ms: int


def write_rescue_file(files: Files, data_dir: str, name: str, sha256: bytes, created_at_ms: int) -> None:
    """Ask the node that uses `data_dir` to create an admin key. Raises OSError."""
    files.replace(f"{data_dir}/{_FILE}", msgspec.json.encode(_RescueFile(name, sha256.hex(), created_at_ms)))


class AdminKeys:
    def __init__(
        self, files: Files, clock: Clock, log: Log, data_dir: str, first_key: Callable[[], SetAccess | None]
    ) -> None:
        """`first_key()` returns the request that creates the first access key, or None to leave the cluster open."""
        self._files = files
        self._clock = clock
        self._log = log
        self._path = f"{data_dir}/{_FILE}"
        self._first_key = first_key

    def pending_request(self, access: Access) -> SetAccess | None:
        """Return the request that creates an admin key, or None if no key is needed."""
        if access.is_open:
            return self._first_key()
        try:
            if not self._files.exists(self._path):
                return None
            rescue = msgspec.json.decode(self._files.read(self._path), type=_RescueFile)
            if abs(self._clock.wall_ms() - rescue.made_ms) > RESCUE_TTL_MS or rescue.name in access.by_name:
                self._files.remove(self._path)
                return None
            request = SetAccess(rescue.name, True, admin=True, secret=bytes.fromhex(rescue.sha256))
            check_mutation(request, 0)
            return request
        except (OSError, ValueError, Refused) as error:
            if exhausted_resource(error):
                return None  # keep the file, and retry once resources are available
            self._log.warning("admin_key_not_created", path=self._path, message=str(error))
            with suppress(OSError):
                self._files.remove(self._path)  # avoid repeating the warning every second
            return None
