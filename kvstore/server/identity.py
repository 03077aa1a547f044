"""The identity of a node: its name and its cluster, as the data directory records them.

The server has two files there. `LOCK` is locked while a process uses the directory. `META` has the format, the name of
the node and its cluster. It is written when the cluster is bootstrapped (`raft/membership/bootstrap.py`), or at the end
of the first start of a node that joins. `KEY`, `MEMBERS`, `wal/` and `state/` belong to consensus. If there is a
`META`, there must also be a log: this node may have acknowledged what was in it. If there is no `META`, there must be
no data: nobody knows whose it is.

A node with TLS also keeps a copy of the revoked certificates in `REVOKED`, for the time in which its state is damaged.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress

import google_crc32c
import msgspec

from kvstore.protocol.alarms import damage_advice
from kvstore.protocol.errors import StartupError
from kvstore.protocol.limits import EMBEDDED_NODE, is_node_name
from kvstore.protocol.model import Member
from kvstore.raft.log.wal import Wal
from kvstore.raft.membership.bootstrap import was_bootstrapped_with
from kvstore.raft.snapshot.state_directory import StateDirectory
from kvstore.raft.wire.connection import NOT_BOOTSTRAPPED
from kvstore.system.env import Files, RandomSource
from kvstore.system.shortage import is_io_error, lacked_by

# `upgrade.py` converts directories of the formats 2 and 3.
DATA_FORMAT = 4
# A program that was stopped for more restores than this must be told its cluster by a person.
ANCESTORS_MAX = 64
# The cluster id in a directory that is being restored. No cluster has this id, so no node starts there.
UNFINISHED = "unfinished-restore"
# A first start may have left these before it wrote `META`. File systems make `lost+found`.
_BEFORE_META = {"LOCK", "META.tmp", "wal", "state", "lost+found"}
_BEFORE_META |= {name + suffix for name in ("KEY", "MEMBERS", "REVOKED") for suffix in ("", ".tmp")}
# Consensus reads the new log once more, and then gives it its full size. To read a full segment would take 100 ms.
_FIRST_SEGMENT_BYTES = 4096
_SEGMENT = re.compile(r"[0-9]+\.wal")
_OF_CONSENSUS = {
    "wal": re.compile(rf"{_SEGMENT.pattern}|next\.tmp"),
    "state": re.compile(r"CURRENT(\.tmp)?|(state|checkpoint|damaged)-[0-9]+|damaged-files|DAMAGED|repair|room\.tmp"),
}


def check_name(name: str) -> str:
    """Return the name of a node if it is valid, otherwise raise `StartupError`."""
    if not is_node_name(name):
        raise StartupError(f"{name!r} is not a node name: use 1 to 64 letters, digits, '.', '_', '-'")
    return name


def _parent(path: str) -> str:
    head, slash, _ = path.rstrip("/").rpartition("/")
    return head or slash or "."


class Meta(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content of `META`.

    - `cluster_id`: in a restored directory it is `NOT_BOOTSTRAPPED` and the founding id, until the bootstrap.
    - `ancestors`: the clusters from which this one was restored or recovered, the nearest first.
    - `founders`: the node ids of the initial members, if this node was one of them.
    - `first_members`: only in a restored directory, until the bootstrap.
    """

    format: int
    name: str
    cluster_id: str
    checksum: str = ""
    ancestors: tuple[str, ...] = ()
    founders: tuple[str, ...] = ()
    first_members: tuple[Member, ...] = ()

    @staticmethod
    def of(
        name: str,
        cluster_id: str,
        ancestors: tuple[str, ...] = (),
        founders: tuple[str, ...] = (),
        first_members: tuple[Member, ...] = (),
    ) -> Meta:
        meta = Meta(DATA_FORMAT, name, cluster_id, "", ancestors[:ANCESTORS_MAX], founders, first_members)
        return msgspec.structs.replace(meta, checksum=meta.right_checksum)

    @property
    def right_checksum(self) -> str:
        more = (self.ancestors, self.founders, self.first_members)
        covered = f"{self.format} {self.name} {self.cluster_id}".encode() + msgspec.json.encode(more) * any(more)
        return f"{google_crc32c.value(covered):08x}"

    @property
    def is_bootstrapped(self) -> bool:
        return not self.cluster_id.startswith(NOT_BOOTSTRAPPED)

    @property
    def lineage(self) -> tuple[str, ...]:
        """The ancestors of a cluster that is made from this directory."""
        return (self.cluster_id, *self.ancestors) if self.is_bootstrapped else self.ancestors


def read_meta(files: Files, path: str) -> Meta:
    """Return whose directory this is. Raises `StartupError`: `data_format_newer`, `state_damaged`, or
    `startup_failed` if the system has too little memory or too few descriptors."""
    meta_path = f"{path}/META"
    try:
        raw = files.read(meta_path)
        found = msgspec.json.decode(raw, type=dict[str, object]).get("format")
        if isinstance(found, int) and found > DATA_FORMAT:
            raise StartupError(
                f"{path} was written by a newer version (format {found}; this one knows {DATA_FORMAT}): "
                "start it with that version or a later one",
                code="data_format_newer",
            )
        meta = msgspec.json.decode(raw, type=Meta)
        if meta.checksum != meta.right_checksum:
            raise ValueError("its checksum is wrong")
        return meta
    except (OSError, ValueError) as error:
        if lack := lacked_by(error):
            raise StartupError(f"{meta_path} cannot be read ({error}): free some {lack}, then start again") from error
        retry = "Start the node again, and read on only if the error persists. " * is_io_error(str(error))
        raise StartupError(
            f"{meta_path} cannot be read ({error}). {retry}Replace this node (`kvstore leave`, then `kvstore join` "
            "with a new directory). If no majority of the nodes is intact, move the file away and run "
            "`kvstore recover`",
            code="state_damaged",
        ) from error


def meta_of(files: Files, path: str) -> Meta | None:
    """Return the same as `read_meta`, or None if there is no `META` yet."""
    return read_meta(files, path) if files.exists(f"{path}/META") else None


def _unknown_files(files: Files, path: str) -> list[str]:
    """Return the files in a directory without `META` that are not from a first start of a node."""
    if files.exists(f"{path}/META"):
        return []
    found = [name for name in files.list_dir(path) if name not in _BEFORE_META]
    for part, known in _OF_CONSENSUS.items():
        found += [f"{part}/{name}" for name in files.list_dir(f"{path}/{part}") if not known.fullmatch(name)]
    return found


class DataDirectory:
    """A node's data directory, locked while it is open."""

    def __init__(self, files: Files, path: str) -> None:
        """Make the directory if there is none, and lock it.

        Raises `StartupError`: `data_dir_in_use`, or `data_dir_not_empty` if it has files that are not from a node. Then
        nothing was changed.
        """
        self._files = files
        self._meta_path = f"{path}/META"
        try:
            unknown = _unknown_files(files, path)
            if unknown:
                raise StartupError(
                    f"{path} is not empty, and its files are not from a node ({', '.join(unknown[:4])}): give a "
                    "directory that is new or empty; nothing was changed",
                    code="data_dir_not_empty",
                )
            # Sync all new directories, so that a power loss does not take them. A process that was killed may have made
            # this one without syncing it. The parent of an existing directory is not synced, because this process may
            # have no right to open it.
            missing: list[str] = []
            above = path
            while not files.is_dir(above) and above != _parent(above):
                missing.append(above)
                above = _parent(above)
            if missing:
                files.make_dirs(path)
            for made in missing:
                files.sync_dir(_parent(made))
            files.sync_dir(path)
            release = files.lock(f"{path}/LOCK")
        except OSError as error:
            raise StartupError(f"cannot use the data directory {path}: {error}") from error
        if release is None:
            raise StartupError(
                f"another process uses the data directory {path}; stop it, or give this node one of its own",
                code="data_dir_in_use",
            )
        self.path = path
        self._release: Callable[[], None] | None = release

    def meta(self) -> Meta:
        """Return the same as `read_meta`."""
        return read_meta(self._files, self.path)

    def check(self, name: str, cluster_id: str = "", founding_id: str = "") -> Meta | None:
        """Return whose directory this is, or None if it is new. Call it before anything in the directory is opened.

        `cluster_id` and `founding_id` are what the settings of the node say, if they say anything. Raises
        `StartupError`: `data_format_newer`, `state_damaged`, `data_dir_mismatch` for another node or cluster, and
        `wal_damaged` if the log is missing.
        """
        meta = meta_of(self._files, self.path)
        if meta is None:
            return None
        recorded = meta.cluster_id.removeprefix(NOT_BOOTSTRAPPED)
        if meta.name == EMBEDDED_NODE != name:
            raise StartupError(
                f"{self.path} holds a store for `open_embedded`. For a node, restore a backup with --name {name}",
                code="data_dir_mismatch",
            )
        if meta.name != name:
            raise StartupError(
                f"{self.path} belongs to node {meta.name}, not {name}: give each node a directory of its own",
                code="data_dir_mismatch",
            )
        if recorded == UNFINISHED:
            raise StartupError(
                f"a restore to {self.path} was interrupted, and its data is not complete: remove META and state from "
                "there, and restore again",
                code="state_damaged",
            )
        if cluster_id and meta.cluster_id != cluster_id:
            raise StartupError(
                f"{self.path} belongs to cluster {meta.cluster_id}, not {cluster_id}: give this node a new directory",
                code="data_dir_mismatch",
            )
        if founding_id and not was_bootstrapped_with(recorded, founding_id):
            raise StartupError(
                f"{self.path} belongs to cluster {meta.cluster_id}: the names in --peers or the cluster "
                "token differ from those it was made with. If it is the right directory, leave --cluster-token "
                "(and KVSTORE_CLUSTER_TOKEN) out: --peers then only says where the other nodes are",
                code="data_dir_mismatch",
            )
        if not self.has_log:
            raise StartupError(
                f"the log is missing: there is no segment in {self.path}/wal, and what this node acknowledged was in "
                f"it. Put it back if it was moved. {damage_advice(self.path)}",
                code="wal_damaged",
            )
        return meta

    @property
    def has_log(self) -> bool:
        return any(_SEGMENT.fullmatch(name) for name in self._files.list_dir(f"{self.path}/wal"))

    def first_log(self, chance: RandomSource, *, may_have_data: bool = False) -> str:
        """Make the log of a node that has no cluster yet, unless an earlier start has made it. Return the node id.

        Raises OSError, and `StartupError(state_damaged)` if the directory has data but no `META`. Such a node must not
        say that it is empty: it would give its data up for that of a new cluster. `may_have_data` turns this off.
        """
        files = self._files
        if self.has_log:
            files.sync_dir(f"{self.path}/wal")  # an earlier start may have been killed before it did
            wal = Wal.open(files, f"{self.path}/wal", node_id="", read_only=True)
            if may_have_data or wal.last_index <= 1:  # every log begins with one entry
                return wal.node_id
        elif may_have_data or not StateDirectory(files, f"{self.path}/state").found():
            node_id = f"{chance.getrandbits(64):016x}"
            Wal.open(files, f"{self.path}/wal", node_id=node_id, segment_bytes=_FIRST_SEGMENT_BYTES).release()
            return node_id
        raise StartupError(
            f"{self.path} has the data of a node, but no META, which names its cluster; nothing was changed. Put META "
            "back. Or remove this node with `kvstore leave`, and join it anew with an empty directory. If this is the "
            "last copy of the data, see `kvstore recover --help`",
            code="state_damaged",
        )

    def claim(self, meta: Meta) -> None:
        """Record whose directory this is, even if it belonged to another cluster. Raises `StartupError`.

        Call it when the log is there, but before anything is acknowledged.
        """
        try:
            self._files.replace(self._meta_path, msgspec.json.encode(meta))
        except OSError as error:
            raise StartupError(f"cannot write {self._meta_path}: {error}") from error

    def revoked(self) -> dict[str, int]:
        """Return what `save_revoked` has saved; nothing if the file is missing or damaged. Raises OSError."""
        with suppress(FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
            return msgspec.json.decode(self._files.read(f"{self.path}/REVOKED"), type=dict[str, int])
        return {}

    def save_revoked(self, revoked: dict[str, int]) -> None:
        """Save `Access.revoked` if it has changed. Raises OSError."""
        if revoked != self.revoked():
            self._files.replace(f"{self.path}/REVOKED", msgspec.json.encode(revoked))

    def close(self) -> None:
        if self._release is not None:
            release, self._release = self._release, None
            release()
