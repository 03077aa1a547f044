"""A file outside the store in which a program remembers the id of its cluster.

Without it, a program cannot tell its cluster from an empty one that has begun at the same addresses. With it, a client
uses only the remembered cluster and its descendants: clusters that were restored or recovered from it. A person agrees
to another cluster by writing that cluster's id into the file. The file is read at each new connection.
"""

from __future__ import annotations

import logging
import os
import secrets
import shlex
from pathlib import Path

from kvstore.system.files import disk
from kvstore.system.files.private import make_private_directories, private_opener

# An id has 32 characters. More is not read, so a wrong path to a large file does no harm.
_BYTES_MAX = 100

_log = logging.getLogger("kvstore")


class ClusterFile:
    """Several processes may share the file. If it is missing or empty, it gets the first cluster that responds."""

    def __init__(self, path: str) -> None:
        self._path = Path(path)
        self._read = ""  # the last content
        self._remembered = ""  # newer than the content, if the file cannot be written

    def objection(self, cluster_id: str, ancestors: tuple[str, ...] = ()) -> str:
        """Return why the client must not use this cluster, and what a person can do. Empty if it may."""
        try:
            with self._path.open("rb") as file:
                content = file.read(_BYTES_MAX).decode(errors="replace").strip()
        except FileNotFoundError:
            content = ""
        except OSError as error:
            return f"cannot read {self._path}, which names the cluster of this program: {error.strerror}"
        if content and content != self._read:
            self._read = self._remembered = content
        if self._remembered in ("", cluster_id, *ancestors):
            return ""
        return (
            f"this is cluster {cluster_id}, which is not the cluster that {self._path} remembers, and was not restored "
            "from it. So its data may be missing. Check the endpoints and the disks of the nodes. If all disks are "
            "lost, restore a backup. If this cluster is the right one, run: "
            f"echo {shlex.quote(cluster_id)} > {shlex.quote(str(self._path))}"
        )

    def remember(self, cluster_id: str) -> None:
        """Write the id durably. If that fails, log a warning, and remember it as long as this process runs."""
        if cluster_id == self._remembered:
            return
        self._remembered = cluster_id
        try:
            self._write(cluster_id)
        except OSError as error:
            _log.warning(
                "cannot write %s (%s): write the id %s into it, so that this program knows its cluster after a restart",
                self._path,
                error.strerror,
                cluster_id,
            )
        else:
            self._read = cluster_id

    def _write(self, cluster_id: str) -> None:
        directory = self._path.parent
        make_private_directories(str(directory))
        draft = directory / f".{self._path.name}.{secrets.token_hex(4)}"  # another process may write at the same time
        try:
            with open(draft, "x", opener=private_opener) as file:
                file.write(f"{cluster_id}\n")
                file.flush()
                disk.sync(file.fileno())
            os.replace(draft, self._path)
        finally:
            draft.unlink(missing_ok=True)
        disk.sync_directory(str(directory))
