"""Pins a client to its cluster, so that it never mistakes an empty cluster at the same addresses for its own.

A restored or recovered cluster has a new id, and lists the clusters that it came from as its *ancestors*. A client's
event loops share one pin, and a forked process inherits it.
"""

from __future__ import annotations

import logging
import os
import secrets
import shlex
from pathlib import Path

from kvstore.system.files import disk
from kvstore.system.files.paths import absolute_path
from kvstore.system.files.private import make_private_directory, private_opener

# An id is 32 characters long. The limit protects against a path that points to a large file by mistake.
_FILE_BYTES_MAX = 100

_log = logging.getLogger("kvstore")


class ClusterPin:
    """Pins the first cluster that responds, and follows its restores and recoveries for as long as the client exists.

    A common ancestor is enough, so that a second restore from the same backups is followed too. A cluster that has
    been replaced is never used again, because it lacks the later writes and would repeat fencing tokens.
    """

    def __init__(self) -> None:
        self._pinned_id = ""
        self._replaced_ids: set[str] = set()

    def rejection_reason(self, cluster_id: str, ancestors: tuple[str, ...] = ()) -> str:
        """Return an actionable error message if this cluster must not be used, or else an empty string."""
        if self._pinned_id in ("", cluster_id, *ancestors):
            return ""
        if cluster_id in self._replaced_ids:
            problem = f"has been replaced by cluster {self._pinned_id}, so data may be missing. Stop its nodes"
        elif self._replaced_ids.isdisjoint(ancestors):
            problem = (
                f"is not this client's cluster, {self._pinned_id}, and was not restored from it, so data may be "
                "missing. Check the endpoints, and that the nodes' disks are mounted. If all disks are lost, restore a "
                "backup"
            )
        else:
            return ""
        return f"cluster {cluster_id} {problem}. If this is the right cluster, restart the program"

    def pin(self, cluster_id: str) -> None:
        """Accept a cluster that `rejection_reason` has no objection to."""
        if self._pinned_id not in ("", cluster_id):
            self._replaced_ids.add(self._pinned_id)
        self._pinned_id = cluster_id

    def add_ancestors(self, ancestors: tuple[str, ...]) -> None:
        """Record the ancestors of an accepted cluster."""
        self._replaced_ids.update(ancestors)


class ClusterFile(ClusterPin):
    """A pin that survives restarts, in a file that processes can share. It may be missing or empty at first.

    The file names one cluster, so only that cluster and its descendants are accepted. To approve another, an operator
    writes its id to the file, which is read again for every new connection.
    """

    def __init__(self, path: str, may_write: bool) -> None:
        super().__init__()
        self._path = Path(path)
        self._may_write = may_write
        self._last_content = ""  # older than `_pinned_id` if the file was not written

    def rejection_reason(self, cluster_id: str, ancestors: tuple[str, ...] = ()) -> str:
        try:
            with self._path.open("rb") as file:
                content = file.read(_FILE_BYTES_MAX).decode("utf-8-sig", "replace").strip()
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
        make_private_directory(str(directory))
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


def create_pin(cluster_file: str, may_write: bool = True) -> ClusterPin:
    """Return a pin that is kept in `cluster_file`, or only in memory if that is empty."""
    return ClusterFile(absolute_path(cluster_file), may_write) if cluster_file else ClusterPin()
