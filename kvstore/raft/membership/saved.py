"""The `MEMBERS` file, a copy of the last applied configuration.

A node with a damaged state needs it to find and authenticate its peers, because the last membership change may have
been compacted out of the log. If the copy is stale, the node learns about newer voters as they connect.
"""

from __future__ import annotations

from contextlib import suppress

import google_crc32c
import msgspec

from kvstore.raft.model.fsm import Checkpoint
from kvstore.system.env import Files


class SavedMembers:
    """Persists `applied`, a configuration and its log position, which is empty if the file is missing or damaged."""

    def __init__(self, files: Files, data_dir: str) -> None:
        self._files = files
        self._path = f"{data_dir}/MEMBERS"
        self.applied = Checkpoint(0, 0, b"")
        with suppress(FileNotFoundError):
            content = files.read(self._path)
            if len(content) > 4 and content == _with_checksum(content[4:]):
                self.applied = msgspec.msgpack.decode(content[4:], type=Checkpoint)

    def save(self, applied: Checkpoint) -> None:
        """Write the file if the configuration has changed. May run in a thread. Raises OSError."""
        if applied.members != self.applied.members:
            self._files.replace(self._path, _with_checksum(msgspec.msgpack.encode(applied)))
            self.applied = applied


def _with_checksum(body: bytes) -> bytes:
    return int(google_crc32c.value(body)).to_bytes(4, "big") + body
