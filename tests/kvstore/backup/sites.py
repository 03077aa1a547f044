"""A store with a backup directory, and helpers for writing and restoring backup files."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, BinaryIO
from unittest.mock import Mock

import pytest

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from kvstore import Client, Refused
from kvstore.backup.authentication import WriteKey
from kvstore.backup.changes import Replay
from kvstore.backup.directory import DirectoryReader, DirectoryWriter
from kvstore.backup.follow import Follower
from kvstore.backup.format import FORMAT, BackupWriter, Header
from kvstore.protocol import model
from kvstore.protocol.digests import PagedHash
from kvstore.protocol.limits import EMBEDDED_NODE
from kvstore.protocol.model import BackupResult, Member
from kvstore.server import offline
from kvstore.state.storage.storage import RocksStorage
from kvstore.system.env import SystemFiles, SystemRandomSource


class Site:
    """A store and its backup directory."""

    def __init__(self, kv: Client, path: Path) -> None:
        self.kv, self.path, self.backups = kv, path, path / "backups"
        self._numbers = itertools.count()

    @contextmanager
    def following(self, *keys: str, keep_s: float = 3600, base_every_s: float = 3600) -> Iterator[Follower]:
        with closing(DirectoryWriter(str(self.backups), [*map(WriteKey.parse, keys)])) as writer:
            yield Follower(self.kv, writer, Mock(), keep_s=keep_s, base_every_s=base_every_s)

    async def catch_up(self, *keys: str, new_base: bool = False, keep_s: float = 3600) -> None:
        """Run a follower until it has saved a base and all changes."""
        with self.following(*keys, keep_s=keep_s, base_every_s=0 if new_base else 3600) as follower:

            async def is_caught_up() -> bool:
                return await follower.poll() and follower._pending_base is None

            await until(is_caught_up, PATIENCE_S, "the follower to catch up", 0)

    def reader(self) -> DirectoryReader:
        return DirectoryReader(str(self.backups), None, ())

    def restore(self, **target: Any) -> tuple[offline.RestoreResult, Replay]:
        replay = self.reader().replay(**target)
        self.restored = self.path / f"restored{next(self._numbers)}"
        members = (model.Member(EMBEDDED_NODE, "", "", "", True),)
        arguments = (replay, str(self.restored), EMBEDDED_NODE, members, "")
        return offline.restore(SystemFiles(), SystemRandomSource(), RocksStorage, *arguments), replay

    async def digest(self, revision: int) -> bytes:
        page = await self.kv.digest(b"", b"", revision=revision)
        hasher = PagedHash()
        hasher.add_page(page.digest, page.count)
        return hasher.digest()

    def restore_error(self, **target: int) -> str:
        with pytest.raises(Refused) as caught:
            self.restore(**target)
        return caught.value.code


def restore_file(file: Path, directory: Path) -> Path:
    members = (Member(EMBEDDED_NODE, "", "", "", True),)
    with file.open("rb") as stream:
        offline.restore(
            SystemFiles(), SystemRandomSource(), RocksStorage, stream, str(directory), EMBEDDED_NODE, members, ""
        )
    return directory


async def write_empty_backup(
    _client: object, file: BinaryIO, *_: object, keys: Sequence[WriteKey] = (), **__: object
) -> BackupResult:
    writer = BackupWriter(file)
    writer.write_header(Header(FORMAT, "c", 1, 1, ""))
    writer.write_leases(())
    end = writer.finish(keys)
    return BackupResult(1, end.records, end.leases, writer.size_bytes, end.digest)
