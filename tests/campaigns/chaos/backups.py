"""Backs up a cluster under load, restores each backup, and compares its digest with the replicas.

The commands run in subprocesses, so that hashing does not block the prober's event loop.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import kvstore
from bench.rig.cluster import run_command
from kvstore import Client
from kvstore.backup.format import read_backup
from kvstore.protocol.digests import PagedHash
from kvstore.protocol.errors import KvError, Refused
from kvstore.protocol.model import RESTORED_AHEAD, key_after
from tests.support.checkers.verdict import Inconsistent

# Frequent enough that each kind of fault overlaps a backup within 20 minutes, without starving the workloads of CPU.
INTERVAL_S = 15.0
TIMEOUT_S = 10.0


class Backups:
    """Call `take` repeatedly (not concurrently), then `take_final`. Both raise `Inconsistent` if a check fails."""

    def __init__(self, path: Path, endpoints: Callable[[], str]) -> None:
        self._path = path
        self._endpoints = endpoints
        self._attempt_count = 0
        self.success_count = 0
        self.failure_count = 0

    async def take(self, kv: Client) -> bool:
        """Take a backup and return whether it succeeded. It is allowed to fail during a fault."""
        file, summary = await self._backup()
        if summary is None:
            return False
        shutil.rmtree(await self._restore(file, summary))
        address = next((member.client_address for member in await _members(kv)), "")
        digest = await _digest(kv, summary["revision"], address)
        if digest is not None:
            _check_digest(digest, summary, address)
        file.unlink()
        self.success_count += 1
        return True

    async def take_final(self, kv: Client) -> None:
        """Take the final backup, which must succeed because no fault is active."""
        file, summary = await self._backup()
        if summary is None:
            raise Inconsistent("backup_fails", "the backup failed although the cluster is healthy")
        addresses = [member.client_address for member in (await kv.status()).members]
        for address in addresses:
            digest = await _digest(kv, summary["revision"], address)
            if digest is None:
                raise Inconsistent("backup_differs", f"{address} returned no digest for revision {summary['revision']}")
            _check_digest(digest, summary, address)
        restored_dir = await self._restore(file, summary)
        async with kvstore.open_embedded(str(restored_dir)) as store:
            digest = await _digest(store, summary["revision"] + RESTORED_AHEAD, "")
            if digest is None:
                raise Inconsistent("backup_differs", f"the store restored from {file} returned no digest")
            _check_digest(digest, summary, "the restored store")
        shutil.rmtree(restored_dir)
        self.success_count += 1

    async def _backup(self) -> tuple[Path, Any]:
        """Run `kvstore backup`. Return the file's path and the JSON summary, which is None on failure."""
        self._path.mkdir(exist_ok=True)
        self._attempt_count += 1
        file = self._path / f"{self._attempt_count}.backup"
        arguments = ("backup", str(file), "--timeout", f"{TIMEOUT_S:g}", "-o", "json")
        try:
            code, out, err = await run_command(*arguments, environment={"KVSTORE_ENDPOINTS": self._endpoints()})
        except TimeoutError:
            code = -1
            out = ""
            err = "timed out"
        if code == 0:
            return file, json.loads(out)
        self.failure_count += 1
        if "Traceback" in err:
            raise Inconsistent("backup_fails", f"kvstore backup crashed: {err[-2000:]}")
        for leftover in sorted(self._path.glob(f"{file.name}*")):
            _check_leftover(leftover)
            leftover.unlink()
        return file, None

    async def _restore(self, file: Path, summary: Any) -> Path:
        """Restore the backup, which verifies the whole file, and return the data directory."""
        directory = self._path / "restored"
        code, out, err = await run_command("restore", str(file), "--data-dir", str(directory), "-o", "json")
        if code:
            raise Inconsistent(
                "backup_damaged", f"{file} was reported as complete, but cannot be restored: {err[-2000:]}"
            )
        restored = json.loads(out)
        if any(restored[field] != summary[field] for field in ("digest", "revision", "records")):
            raise Inconsistent("backup_damaged", f"{file} was reported as {summary}, but restored as {restored}")
        return directory


def _check_leftover(file: Path) -> None:
    try:
        with file.open("rb") as stream:
            for _ in read_backup(stream):
                pass
    except Refused:
        if file.suffix == ".part":
            return
    raise Inconsistent("backup_of_a_failure", f"a failed backup left {file} behind")


def _check_digest(digest: bytes, summary: Any, source: str) -> None:
    if digest.hex() != summary["digest"]:
        raise Inconsistent(
            "backup_differs", f"the backup reports {summary}, but {source} has digest {digest.hex()} at that revision"
        )


async def _members(kv: Client) -> Sequence[Any]:
    try:
        return (await kv.status()).members
    except KvError:
        return ()


async def _digest(kv: Client, revision: int, address: str) -> bytes | None:
    """Return the digest of one node's records at a revision, or None if the request fails."""
    hasher = PagedHash()
    start = b""
    try:
        while revision:
            page = await kv.digest(start, revision=revision, address=address, timeout=TIMEOUT_S)
            hasher.add_page(page.digest, page.count)
            if not page.last:
                break
            start = key_after(page.last)
    except KvError:
        return None
    return hasher.digest()
