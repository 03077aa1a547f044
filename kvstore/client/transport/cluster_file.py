"""Pins a program to its cluster by saving the cluster id in a local file.

Without this file, a program cannot distinguish its cluster from an empty one started at the same addresses. With it,
the client accepts only the pinned cluster and those restored or recovered from it. To approve a different cluster, an
operator writes its id to the file, which is read again for every new connection.
"""

from __future__ import annotations

import logging
import os
import secrets
import shlex
from pathlib import Path

from kvstore.system.files import disk
from kvstore.system.files.private import make_private_directories, private_opener

# An id is 32 characters long. The limit protects against a path that points to a large file by mistake.
_FILE_BYTES_MAX = 100

_log = logging.getLogger("kvstore")


class ClusterFile:
    """A cluster id file that processes can share. If missing or empty, it pins the first cluster that responds."""

    def __init__(self, path: str, may_write: bool) -> None:
        self._path = Path(path)
        self._may_write = may_write
        self._last_content = ""
        self._pinned_id = ""  # newer than the file if that was not written

    def rejection_reason(self, cluster_id: str, ancestors: tuple[str, ...] = ()) -> str:
        """Return an actionable error message if this cluster must not be used, or else an empty string."""
        try:
            with self._path.open("rb") as file:
                content = file.read(_FILE_BYTES_MAX).decode(errors="replace").strip()
        except FileNotFoundError:
            content = ""
        except OSError as error:
            return f"cannot read the cluster file {self._path}: {error.strerror}"
        if content and content != self._last_content:
            self._last_content = self._pinned_id = content
        if self._pinned_id in ("", cluster_id, *ancestors):
            return ""
        return (
            f"cluster {cluster_id} is not the cluster recorded in {self._path}, and was not restored from it, so data "
            "may be missing. Check the endpoints and the nodes' disks. If all disks are lost, restore a backup. If "
            f"this is the right cluster, run: echo {shlex.quote(cluster_id)} > {shlex.quote(str(self._path))}"
        )

    def pin(self, cluster_id: str) -> None:
        """Remember the id, and save it durably if `may_write` is set. If saving fails, log a warning."""
        if cluster_id == self._pinned_id:
            return
        self._pinned_id = cluster_id
        if not self._may_write:
            return
        try:
            self._write(cluster_id)
        except OSError as error:
            _log.warning(
                "cannot write %s (%s): save the id %s in that file, so that this program recognises its cluster "
                "after a restart",
                self._path,
                error.strerror,
                cluster_id,
            )
        else:
            self._last_content = cluster_id

    def _write(self, cluster_id: str) -> None:
        directory = self._path.parent
        make_private_directories(str(directory))
        temp_path = directory / f".{self._path.name}.{secrets.token_hex(4)}"  # other processes may write concurrently
        try:
            with open(temp_path, "x", opener=private_opener) as file:
                file.write(f"{cluster_id}\n")
                file.flush()
                disk.sync(file.fileno())
            os.replace(temp_path, self._path)
        finally:
            temp_path.unlink(missing_ok=True)
        disk.sync_directory(str(directory))
