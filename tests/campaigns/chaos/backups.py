"""Takes backups of a cluster under load as an operator does: with `kvstore backup`, in a process of its own.

Each complete backup is restored at once into an empty directory with `kvstore restore`, which reads all of it. Its
digest must equal that of a replica at the backup's revision, if a replica still has that revision. A failed backup must
not leave a file that looks like a backup. The last backup, when everything is calm, must succeed. Then every replica
must agree with it, and so must the restored store when it is opened and read.

All of this runs in other processes, so that the prober's loop does not wait while everything is hashed.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import kvstore
from kvstore import Client
from kvstore.backup.format import read_backup
from kvstore.protocol.digests import PagedHash
from kvstore.protocol.errors import KvError, Refused
from kvstore.protocol.model import RESTORED_AHEAD, key_after
from tests.support.checkers.verdict import Inconsistent
from tests.support.rig.cluster import run_command

# Often enough that in twenty minutes each kind of fault happens during a backup, but seldom enough to leave
# the machine to the load.
EVERY_S = 15.0
TIMEOUT_S = 10.0


class Backups:
    """Call `take` any number of times, one after the other, and then `take_last`. Both raise `Inconsistent`."""

    def __init__(self, path: Path, endpoints: Callable[[], str]) -> None:
        """`path`: a directory for the files and the restored stores. `endpoints`: returns the present ones."""
        self._path = path
        self._endpoints = endpoints
        self._number = 0
        self.taken = 0
        self.failed = 0
        self.compared = 0
        """The number of backups that could be compared with a replica."""

    async def take(self, kv: Client) -> bool:
        """Take a backup. Return whether it succeeded, which nobody promises under faults."""
        file, made = await self._backup()
        if made is None:
            return False
        shutil.rmtree(await self._restored(file, made))
        address = next((member.client_address for member in await _members(kv)), "")
        digest = await _digest(kv, made["revision"], address)
        if digest is not None:
            self.compared += 1
            _hold(digest, made, address)
        file.unlink()
        self.taken += 1
        return True

    async def take_last(self, kv: Client) -> None:
        """Take the last backup. All nodes run, and nothing is broken."""
        file, made = await self._backup()
        if made is None:
            raise Inconsistent("backup_fails", "nothing is broken, but no backup can be taken")
        addresses = [member.client_address for member in (await kv.status()).members]
        for address in addresses:
            digest = await _digest(kv, made["revision"], address)
            if digest is None:
                raise Inconsistent("backup_differs", f"{address} does not report its digest at {made['revision']}")
            _hold(digest, made, address)
        restored = await self._restored(file, made)
        async with kvstore.open_embedded(str(restored)) as opened:
            digest = await _digest(opened, made["revision"] + RESTORED_AHEAD, "")
            if digest is None:
                raise Inconsistent("backup_differs", f"the store restored from {file} does not report its digest")
            _hold(digest, made, "the store restored from it")
        shutil.rmtree(restored)
        self.taken += 1
        self.compared += 1

    async def _backup(self) -> tuple[Path, Any]:
        """Run the command. Return its report, or None if it failed."""
        self._path.mkdir(exist_ok=True)
        self._number += 1
        file = self._path / f"{self._number}.backup"
        arguments = ("backup", str(file), "--timeout", f"{TIMEOUT_S:g}", "-o", "json")
        try:
            code, out, err = await run_command(*arguments, environment={"KVSTORE_ENDPOINTS": self._endpoints()})
        except TimeoutError:
            code, out, err = -1, "", "killed because it took too long"
        if code == 0:
            return file, json.loads(out)
        self.failed += 1
        if "Traceback" in err:
            raise Inconsistent("backup_fails", f"the command must not fail in this way: {err[-2000:]}")
        for left in sorted(self._path.glob(f"{file.name}*")):
            _refuse(left)
            left.unlink()
        return file, None

    async def _restored(self, file: Path, made: Any) -> Path:
        """Restore the backup, which reads all of it. Return the directory."""
        directory = self._path / "restored"
        code, out, err = await run_command("restore", str(file), "--data-dir", str(directory), "-o", "json")
        if code:
            raise Inconsistent(
                "backup_damaged", f"{file} was reported as complete, but cannot be restored: {err[-2000:]}"
            )
        told = json.loads(out)
        if (told["digest"], told["revision"], told["records"]) != (made["digest"], made["revision"], made["records"]):
            raise Inconsistent("backup_damaged", f"{file} was reported as {made}, but restored as {told}")
        return directory


def _refuse(file: Path) -> None:
    """Check the file of a failed backup: it must not be accepted."""
    try:
        with file.open("rb") as opened:
            for _ in read_backup(opened):
                pass
    except Refused:
        if file.suffix == ".part":
            return
    raise Inconsistent("backup_of_a_failure", f"a backup failed, and left {file}")


def _hold(digest: bytes, made: Any, where: str) -> None:
    if digest.hex() != made["digest"]:
        raise Inconsistent("backup_differs", f"{made}, but {where} has digest {digest.hex()} at that revision")


async def _members(kv: Client) -> Sequence[Any]:
    try:
        return (await kv.status()).members
    except KvError:
        return ()


async def _digest(kv: Client, revision: int, address: str) -> bytes | None:
    """Return the digest of all records of one node at a revision, or None if the node does not report it."""
    hashed, start = PagedHash(), b""
    try:
        while revision:
            page = await kv.digest(start, revision=revision, address=address, timeout=TIMEOUT_S)
            hashed.add_page(page.digest, page.count)
            if not page.last:
                break
            start = key_after(page.last)
    except KvError:
        return None
    return hashed.digest()
