"""A node's identity: its name and cluster, as recorded in the data directory.

The server owns these files (`CONFLICT`, `KEY`, `MEMBERS`, `wal/` and `state/` belong to Raft):

- `LOCK` is held by the process that uses the directory.
- `META` records the data format, node name and cluster. It is written when the cluster is bootstrapped
  (`raft/membership/bootstrap.py`), or at the end of a joining node's first start.
- `REVOKED` is a copy of the certificate revocations, which a node with TLS uses while its state is damaged.
- `DOWNTIME` is an empty file, which marks an embedded store that counts its downtime (`writes/log_clock.py`). The first
  open by release 4.0.0 or later creates it, so that the upgrade itself expires nothing.

A directory with `META` must also contain a log, because the node may have acknowledged entries in it. A directory
without `META` must not contain data, because its origin would be unknown.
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
from kvstore.raft.health.preflight import CONFLICT_FILE
from kvstore.raft.log.wal import Wal
from kvstore.raft.membership.bootstrap import was_bootstrapped_with
from kvstore.raft.snapshot.state_directory import StateDirectory
from kvstore.raft.wire.connection import NOT_BOOTSTRAPPED
from kvstore.system.env import Files, RandomSource
from kvstore.system.shortage import exhausted_resource, is_io_error

# `upgrade.py` converts formats 2 and 3.
DATA_FORMAT = 4
# A client that stays offline for more restores than this must be pointed at the new cluster manually.
ANCESTORS_MAX = 64
# Placeholder cluster id that prevents a node from starting in a partly restored directory.
UNFINISHED_RESTORE_ID = "unfinished-restore"
# Entries that may exist before the first start writes `META`. `lost+found` is created by the file system.
_ALLOWED_WITHOUT_META = {"LOCK", "META.tmp", "wal", "state", "lost+found"}
_ALLOWED_WITHOUT_META |= {
    name + suffix for name in (CONFLICT_FILE, "DOWNTIME", "KEY", "MEMBERS", "REVOKED") for suffix in ("", ".tmp")
}
# The first segment starts small because Raft reads it before extending it, and reading a full segment takes 100 ms.
_FIRST_SEGMENT_BYTES = 4096
_SEGMENT = re.compile(r"[0-9]+\.wal")
_RAFT_FILE_PATTERNS = {
    "wal": re.compile(rf"{_SEGMENT.pattern}|next\.tmp"),
    "state": re.compile(
        r"(CURRENT|DAMAGED)(\.tmp)?|(state|checkpoint|damaged|diverged)-[0-9]+|damaged-files|repair|room\.tmp"
    ),
}


def check_name(name: str) -> str:
    if not is_node_name(name):
        raise StartupError(f"{name!r} is not a valid node name: use 1 to 64 letters, digits, '.', '_' or '-'")
    return name


def _parent(path: str) -> str:
    head, slash, _ = path.rstrip("/").rpartition("/")
    return head or slash or "."


class Meta(msgspec.Struct, frozen=True, omit_defaults=True):
    """The contents of `META`.

    - `cluster_id`: in a restored directory, `NOT_BOOTSTRAPPED` plus a `bootstrap_hash`, until the bootstrap.
    - `ancestors`: the clusters from which this one was restored or recovered, most recent first.
    - `founders`: the node ids of the initial members, if this node was one of them.
    - `first_members`: set only in a restored directory that is not yet bootstrapped.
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
        return msgspec.structs.replace(meta, checksum=meta.expected_checksum)

    @property
    def expected_checksum(self) -> str:
        optional_fields = (self.ancestors, self.founders, self.first_members)
        covered = f"{self.format} {self.name} {self.cluster_id}".encode()
        if any(optional_fields):
            covered += msgspec.json.encode(optional_fields)
        return f"{google_crc32c.value(covered):08x}"

    @property
    def is_bootstrapped(self) -> bool:
        return not self.cluster_id.startswith(NOT_BOOTSTRAPPED)

    @property
    def lineage(self) -> tuple[str, ...]:
        """The ancestors of any new cluster created from this directory."""
        return (self.cluster_id, *self.ancestors) if self.is_bootstrapped else self.ancestors


def read_meta(files: Files, path: str) -> Meta:
    """Read and verify the `META` file in the directory `path`.

    Raises `StartupError` with `data_format_newer`, `state_damaged`, or `startup_failed` if the system is out of memory
    or file descriptors.
    """
    meta_path = f"{path}/META"
    try:
        raw = files.read(meta_path)
        data_format = msgspec.json.decode(raw, type=dict[str, object]).get("format")
        if isinstance(data_format, int) and data_format > DATA_FORMAT:
            raise StartupError(
                f"{path} was written by a newer version (format {data_format}; this version supports {DATA_FORMAT}): "
                "start it with that version or a later one",
                code="data_format_newer",
            )
        meta = msgspec.json.decode(raw, type=Meta)
        if meta.checksum != meta.expected_checksum:
            raise ValueError("checksum mismatch")
        return meta
    except (OSError, ValueError) as error:
        if resource := exhausted_resource(error):
            raise StartupError(
                f"{meta_path} cannot be read ({error}): free some {resource}, then start again"
            ) from error
        retry = "Start the node again. If the error persists: " if is_io_error(str(error)) else ""
        raise StartupError(
            f"{meta_path} cannot be read ({error}). {retry}Replace this node (`kvstore leave`, then `kvstore join` "
            "with a new directory). If the intact nodes do not form a majority, move the file away and run `kvstore "
            "recover`",
            code="state_damaged",
        ) from error


def read_meta_if_exists(files: Files, path: str) -> Meta | None:
    return read_meta(files, path) if files.exists(f"{path}/META") else None


def _unknown_files(files: Files, path: str) -> list[str]:
    """Return the files that a node's first start would not have created, or an empty list if `META` exists."""
    if files.exists(f"{path}/META"):
        return []
    unknown = [name for name in files.list_dir(path) if name not in _ALLOWED_WITHOUT_META]
    for subdir, pattern in _RAFT_FILE_PATTERNS.items():
        unknown += [f"{subdir}/{name}" for name in files.list_dir(f"{path}/{subdir}") if not pattern.fullmatch(name)]
    return unknown


class DataDirectory:
    """A node's data directory, locked while it is open."""

    def __init__(self, files: Files, path: str) -> None:
        """Create the directory if necessary, and lock it.

        Raises `StartupError` without changing anything if the directory is locked (`data_dir_in_use`) or contains
        unrelated files (`data_dir_not_empty`).
        """
        self._files = files
        self._meta_path = f"{path}/META"
        try:
            unknown = _unknown_files(files, path)
            if unknown:
                raise StartupError(
                    f"{path} is not empty and contains unrelated files ({', '.join(unknown[:4])}): use a new or empty "
                    "directory; nothing was changed",
                    code="data_dir_not_empty",
                )
            # Sync new directories so that they survive a power loss. Sync `path` even if it exists, because a killed
            # process may have left it unsynced, but skip its parent in that case: we may lack permission to open it.
            missing: list[str] = []
            ancestor = path
            while not files.is_dir(ancestor) and ancestor != _parent(ancestor):
                missing.append(ancestor)
                ancestor = _parent(ancestor)
            if missing:
                files.make_dirs(path)
            for created in missing:
                files.sync_dir(_parent(created))
            files.sync_dir(path)
            release = files.lock(f"{path}/LOCK")
        except OSError as error:
            raise StartupError(f"cannot use the data directory {path}: {error}") from error
        if release is None:
            raise StartupError(
                f"another process is using the data directory {path}; stop it, or choose a different directory",
                code="data_dir_in_use",
            )
        self.path = path
        self._release: Callable[[], None] | None = release

    def meta(self) -> Meta:
        return read_meta(self._files, self.path)

    def check(self, name: str, cluster_id: str = "", founding_id: str = "") -> Meta | None:
        """Check that the directory belongs to this node, and return its `META`, or None if it is new.

        Call this before opening anything in the directory. `cluster_id` and `founding_id` are checked only if given.
        Raises `StartupError` with `data_format_newer`, `state_damaged`, `data_dir_mismatch` (a different node or
        cluster) or `wal_damaged` (the log is missing).
        """
        meta = read_meta_if_exists(self._files, self.path)
        if meta is None:
            return None
        recorded_id = meta.cluster_id.removeprefix(NOT_BOOTSTRAPPED)
        if meta.name == EMBEDDED_NODE != name:
            raise StartupError(
                f"{self.path} contains a store for `open_embedded`. To run a node, restore a backup with --name {name}",
                code="data_dir_mismatch",
            )
        if meta.name != name:
            raise StartupError(
                f"{self.path} belongs to node {meta.name}, not {name}: each node needs its own directory",
                code="data_dir_mismatch",
            )
        if recorded_id == UNFINISHED_RESTORE_ID:
            raise StartupError(
                f"a restore to {self.path} was interrupted and its data is incomplete: remove META and state from the "
                "directory, and restore again",
                code="state_damaged",
            )
        if cluster_id and meta.cluster_id != cluster_id:
            raise StartupError(
                f"{self.path} belongs to cluster {meta.cluster_id}, not {cluster_id}: give this node a new directory",
                code="data_dir_mismatch",
            )
        if founding_id and not was_bootstrapped_with(recorded_id, founding_id):
            raise StartupError(
                f"{self.path} belongs to cluster {meta.cluster_id}: the names in --peers or the cluster token differ "
                "from those it was created with. If this is the right directory, omit --cluster-token (and "
                "KVSTORE_CLUSTER_TOKEN), so that --peers only supplies the other nodes' addresses",
                code="data_dir_mismatch",
            )
        if not self.has_log:
            raise StartupError(
                f"the log is missing: {self.path}/wal contains no segment, so the entries that this node acknowledged "
                f"are gone. Put the log back if it was moved. {damage_advice(self.path)}",
                code="wal_damaged",
            )
        return meta

    @property
    def has_log(self) -> bool:
        return any(_SEGMENT.fullmatch(name) for name in self._files.list_dir(f"{self.path}/wal"))

    def ensure_log(self, rng: RandomSource, *, may_have_data: bool = False) -> str:
        """Create the log of a node that is not yet in a cluster, unless it exists, and return the node id.

        Raises OSError, or `StartupError(state_damaged)` if the directory contains data but no `META`. Such a node must
        not report itself as empty, or a new cluster would overwrite its data. `may_have_data` skips this check.
        """
        files = self._files
        if self.has_log:
            files.sync_dir(f"{self.path}/wal")  # an earlier start may have been killed before syncing
            wal = Wal.open(files, f"{self.path}/wal", node_id="", read_only=True)
            if may_have_data or wal.last_index <= 1:  # a new log contains one entry
                return wal.node_id
        elif may_have_data or not StateDirectory(files, f"{self.path}/state").existing_path():
            node_id = f"{rng.getrandbits(64):016x}"
            Wal.open(files, f"{self.path}/wal", node_id=node_id, segment_bytes=_FIRST_SEGMENT_BYTES).release()
            return node_id
        raise StartupError(
            f"{self.path} contains a node's data but no META file to identify its cluster; nothing was changed. Put "
            "META back, or remove this node with `kvstore leave` and join it again with an empty directory. If this "
            "is the last copy of the data, see `kvstore recover --help`",
            code="state_damaged",
        )

    def claim(self, meta: Meta) -> None:
        """Write `META`, after the log is created and before anything is acknowledged. Raises `StartupError`."""
        try:
            self._files.replace(self._meta_path, msgspec.json.encode(meta))
        except OSError as error:
            raise StartupError(f"cannot write {self._meta_path}: {error}") from error

    @property
    def counts_downtime(self) -> bool:
        return self._files.exists(f"{self.path}/DOWNTIME")

    def start_counting_downtime(self) -> None:
        if not self.counts_downtime:
            self._files.replace(f"{self.path}/DOWNTIME", b"")

    def revoked(self) -> dict[str, int]:
        """Return the saved revocations, or an empty dict if the file is missing or damaged. Raises OSError."""
        with suppress(FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
            return msgspec.json.decode(self._files.read(f"{self.path}/REVOKED"), type=dict[str, int])
        return {}

    def save_revoked(self, revoked: dict[str, int]) -> None:
        if revoked != self.revoked():
            self._files.replace(f"{self.path}/REVOKED", msgspec.json.encode(revoked))

    def close(self) -> None:
        if self._release is not None:
            release, self._release = self._release, None
            release()
