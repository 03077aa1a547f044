"""Offline operations on a data directory: restoring a backup, recovering a surviving node, and inspection.

Each operation locks the directory, so it cannot interfere with a running node.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from typing import Any, BinaryIO

from msgspec import Raw, Struct, msgpack

from kvstore.backup import format as backup
from kvstore.backup.authentication import WriteKey
from kvstore.backup.changes import Replay
from kvstore.backup.restore import FIRST_TERM, StateBuilder, first_index
from kvstore.protocol import codec, versions
from kvstore.protocol.errors import Refused, StartupError
from kvstore.protocol.model import RESTORED_AHEAD, AccessKey, Member, SkipRevisions
from kvstore.raft.health.preflight import CONFLICT_FILE, open_checked
from kvstore.raft.log.wal import Wal
from kvstore.raft.membership.bootstrap import bootstrap_hash, derive_cluster_id, restored_bootstrap_hash
from kvstore.raft.model.fsm import EntryKind
from kvstore.raft.model.members import Configuration, newest_configuration
from kvstore.raft.snapshot.state_directory import DIVERGED_NOTE, StateDirectory
from kvstore.raft.wire.connection import NOT_BOOTSTRAPPED, Identity
from kvstore.raft.wire.probe import OTHER_MEMBER, SAME_MEMBER, probe
from kvstore.server.assembly import EXTENSION, open_machine, open_read_only
from kvstore.server.identity import UNFINISHED_RESTORE_ID, DataDirectory, Meta, check_name, read_meta
from kvstore.server.upgrade import upgrade
from kvstore.state.access.keys import NODE
from kvstore.state.machine import Machine
from kvstore.state.storage.storage import OpenStorage
from kvstore.system.env import Environment, Files, RandomSource


class RestoreResult(Struct, frozen=True):
    """`ancestors` starts with the backup's cluster. See `RestoredAccess` for `later_keys` and `changed_keys`."""

    ancestors: tuple[str, ...]
    backup_sha256: bytes
    revision: int
    records: int
    leases: int
    digest: bytes
    made_ms: int
    access_keys: tuple[str, ...] = ()
    later_keys: tuple[str, ...] = ()
    changed_keys: dict[str, str] = {}
    lacks_admin: bool = False


def restore(
    files: Files,
    rng: RandomSource,
    open_storage: OpenStorage,
    file: BinaryIO | Replay,
    data_dir: str,
    name: str,
    members: tuple[Member, ...],
    token: str,
    progress: Callable[[int], object] = lambda records: None,
    trusted: Sequence[WriteKey] = (),
) -> RestoreResult:
    """Restore a backup into `data_dir`, which must be empty or missing, for the node `name`.

    `file` is a single backup, or a base backup with subsequent changes. If `trusted` keys are given, one of them must
    have signed it.

    Restore each of `members` with the same file, names and token. On their first start they bootstrap a cluster with a
    new id, which cannot be confused with any other.

    The data is durable on return. Raises `Refused` (see `read_backup`), `StartupError` (`data_dir_not_empty`,
    `data_dir_in_use`, …) or OSError. A failed restore removes everything that it created except `LOCK`, or else the
    error lists what to remove.

    A node must never start from an interrupted restore. The directory is therefore marked `UNFINISHED_RESTORE_ID` until
    the state is durable, and the log, without which a node will not start in a claimed directory, is created last.
    """
    check_name(name)
    if name not in {member.name for member in members}:
        raise StartupError(f"{name} is not among the members of the new cluster: {', '.join(m.name for m in members)}")
    _check_empty(files, data_dir)  # check before locking too, to avoid leaving a LOCK in an unrelated directory
    with closing(DataDirectory(files, data_dir)) as directory:
        _check_empty(files, data_dir)
        try:
            directory.claim(Meta.of(name, UNFINISHED_RESTORE_ID))
            with closing(open_storage(StateDirectory(files, f"{data_dir}/state").current())) as storage:
                # RocksDB syncs the files in its directory, but not the directory's own entry.
                files.sync_dir(f"{data_dir}/state")
                builder = StateBuilder(storage, EXTENSION)
                configuration = Configuration.of(members).encode()
                if isinstance(file, Replay):
                    restored = _load_replay(builder, file, configuration, progress)
                else:
                    restored = _load_backup(builder, backup.read_backup(file, trusted), configuration, progress)
            # 3.6.0 restores the same backup to a state that ignores its indexes, so such members must not join these.
            contents = restored.backup_sha256 + (b"indexes" if builder.has_indexes else b"")
            founding_id = restored_bootstrap_hash(bootstrap_hash([member.name for member in members], token), contents)
            directory.claim(Meta.of(name, NOT_BOOTSTRAPPED + founding_id, restored.ancestors, first_members=members))
            _create_log(files, data_dir, f"{rng.getrandbits(64):016x}", first_index(restored.revision))
        except BaseException as error:
            _undo_restore(files, data_dir, error)
            raise
    return restored


def _check_empty(files: Files, data_dir: str) -> None:
    entries = [entry for entry in files.list_dir(data_dir) if entry not in ("LOCK", "lost+found")]
    if set(entries) <= {"META.tmp"}:  # a leftover that will be overwritten
        return
    meta = _try_read_meta(files, data_dir)
    listing = " and ".join(entries)
    if meta is None or not set(entries) <= {"KEY", "META", "META.tmp", "state", "wal"}:
        problem = f"is not empty ({', '.join(entries[:4])}): restore into a new directory"
    elif meta.cluster_id == UNFINISHED_RESTORE_ID:
        problem = f"contains an interrupted restore: remove {listing} from it, and try again"
    else:
        problem = (
            f"contains the data of node {meta.name} of cluster {meta.cluster_id}. If it was left by a restore that "
            f"was killed, and no node has used it, remove {listing} from it, and try again. Otherwise, restore into a "
            "new directory"
        )
    raise StartupError(f"{data_dir} {problem}; nothing was changed", code="data_dir_not_empty")


def _try_read_meta(files: Files, data_dir: str) -> Meta | None:
    try:
        return read_meta(files, data_dir)
    except StartupError:
        return None


def _create_log(files: Files, data_dir: str, node_id: str, index: int) -> None:
    with closing(Wal.open(files, f"{data_dir}/wal", node_id=node_id)) as wal:
        wal.reset(index, FIRST_TERM)
        wal.sync()


def _undo_restore(files: Files, data_dir: str, cause: BaseException) -> None:
    """Remove the files of a failed restore, the log first and `META` last. Raises `StartupError`."""
    try:
        for name in ("wal", "state"):
            files.remove_tree(f"{data_dir}/{name}")
        files.sync_dir(data_dir)
        for name in ("META.tmp", "META"):
            if files.exists(f"{data_dir}/{name}"):
                files.remove(f"{data_dir}/{name}")
        files.sync_dir(data_dir)
    except OSError as error:
        raise StartupError(
            f"the restore failed ({str(cause) or type(cause).__name__}), and its files could not be removed ({error}): "
            f"check the disk, remove META, state and wal from {data_dir}, and try again"
        ) from cause


def _command_time(leapt_ms: int | None) -> object:
    return None if leapt_ms is None else EXTENSION.restored_time(leapt_ms)


def _load_replay(
    builder: StateBuilder, replay: Replay, members: bytes, progress: Callable[[int], object]
) -> RestoreResult:
    processed_count = 0
    with closing(replay.read()) as parts:
        for part in parts:
            if isinstance(part, tuple):
                builder.add_renewals(part)
                continue
            builder.apply_changes(part.records, part.deleted)
            processed_count += len(part.records) + len(part.deleted)
            if processed_count % 1000 < len(part.records) + len(part.deleted):
                progress(processed_count)
    hasher, renewals = builder.attach_leases()
    leases = replay.leases(renewals)
    access = replay.access(lambda steps: progress(processed_count + steps))
    keys = access.keys(replay.log_time_ms)
    builder.add_leases(leases, replay.log_time_ms)
    if keys:
        builder.add_access_keys(keys)
    if access.revoked:
        builder.add_revocations(access.revoked)
    builder.finish(replay.revision, replay.log_time_ms, members, _command_time(replay.leapt_ms))
    # Hash the whole state, so that only members with identical data can form a cluster.
    digest = hasher.digest()
    revoked = sorted(access.revoked.items())
    state_hash = hashlib.sha256(
        msgpack.encode((replay.ancestors, replay.revision, replay.log_time_ms, digest, leases, keys, revoked))
    )
    if replay.leapt_ms is not None:
        state_hash.update(b"%d" % replay.leapt_ms)
    return RestoreResult(
        replay.ancestors,
        state_hash.digest(),
        replay.revision,
        hasher.count,
        len(leases),
        digest,
        replay.log_time_ms,
        access_keys=tuple(key.name for key in keys),
        later_keys=tuple(access.later_keys),
        changed_keys=access.changed_keys,
        lacks_admin=bool(keys) and not any(key.admin for key in keys),
    )


def _load_backup(
    builder: StateBuilder, chunks: Iterator[backup.Chunk], members: bytes, progress: Callable[[int], object]
) -> RestoreResult:
    header: backup.Header | None = None
    access_keys: tuple[AccessKey, ...] = ()
    record_count = 0
    for chunk in chunks:
        if isinstance(chunk, backup.Header):
            header = chunk
            continue
        assert header is not None, "a backup must start with a header"
        if isinstance(chunk, backup.Access):
            access_keys += chunk.keys
        elif isinstance(chunk, backup.Revoked):
            builder.add_revocations(chunk.before_s)
        elif isinstance(chunk, backup.Records):
            builder.add_records(chunk.records)
            record_count += len(chunk.records)
            progress(record_count)
        elif isinstance(chunk, backup.Leases):
            builder.add_leases(chunk.leases, header.made_ms)
        else:
            if access_keys:
                builder.add_access_keys(access_keys)
            builder.finish(header.revision, header.made_ms, members, _command_time(header.leapt_ms))
            return RestoreResult(
                (header.cluster_id, *header.ancestors),
                chunk.sha256,
                header.revision,
                chunk.records,
                chunk.leases,
                chunk.digest,
                header.made_ms,
                tuple(key.name for key in access_keys),
            )
    raise AssertionError("the backup has no end marker")


@contextmanager
def _open_log_and_state(files: Files, open_storage: OpenStorage, data_dir: str) -> Iterator[tuple[Wal, Machine | None]]:
    """Open and verify the state (read-only) and the log (writable)."""
    with open_checked(files, data_dir, partial(open_read_only, open_storage)) as (_, machine):
        wal = Wal.open(files, f"{data_dir}/wal", node_id="", applied_index=machine.applied_index if machine else 0)
        try:
            yield wal, machine
        finally:
            wal.release()


def _members_and_position(machine: Machine | None) -> tuple[bytes, tuple[int, int]]:
    """Return the state's encoded membership and its applied (term, index)."""
    return (b"", (0, 0)) if machine is None else (machine.members, (machine.applied_term, machine.applied_index))


class RecoveryResult(Struct, frozen=True):
    cluster_id: str
    old_cluster_id: str
    last_index: int
    lost_members: tuple[str, ...]


async def check_not_running(env: Environment, own: Identity, peers: Sequence[Member]) -> None:
    """Raise `Refused` if a node answers at the address of one of `peers`.

    A node of another cluster counts too, because it may be a member that has already been recovered.
    """
    codes = await asyncio.gather(*(probe(env, own, peer.peer_address) for peer in peers))
    running = [
        f"{peer.name} ({peer.peer_address})"
        for peer, code in zip(peers, codes, strict=True)
        if code in (SAME_MEMBER, OTHER_MEMBER, "wrong_cluster", "tls_required")
    ]
    if running:
        raise Refused(
            f"recovering {own.name} could split the cluster, because a node is running at the address of "
            f"{' and '.join(running)}; nothing was changed. If the other nodes are healthy, start or replace this one "
            "instead. Otherwise stop all nodes, and recover only one. If an address now belongs to an unrelated node, "
            "pass --ignore-member NAME",
            code="member_running",
        )


def recover(
    files: Files,
    rng: RandomSource,
    open_storage: OpenStorage,
    data_dir: str,
    name: str,
    check_peers: Callable[[Identity, Sequence[Member]], None] = lambda own, peers: None,
) -> RecoveryResult:
    """Turn the last survivor of a cluster into the sole member of a new one.

    Every entry in its log will be committed, even if it was never acknowledged, and entries held only by other nodes
    are lost. Clients may have seen the lost revisions, so the new cluster skips ahead, as after a restore. Raises the
    same `StartupError` codes as starting a node. `check_peers(own, peers)` may raise before anything is changed.
    """
    if not files.exists(f"{data_dir}/META") and not files.list_dir(f"{data_dir}/wal"):
        raise StartupError(f"no node data found in {data_dir}")
    with closing(DataDirectory(files, data_dir)) as directory:
        meta = directory.check(name)
        if meta is not None:
            upgrade(files, open_storage, directory, meta)
        with open_checked(files, data_dir, partial(open_read_only, open_storage)) as (wal, machine):
            recorded, _ = newest_configuration(wal.entries, *_members_and_position(machine), ())
        own = Identity(recorded.cluster_id if meta is None else meta.cluster_id, name, wal.node_id)
        check_peers(own, [member for member in recorded.members if member.name != name])
        # Without META, only the log can name the original cluster.
        ancestors = tuple(filter(None, [recorded.cluster_id])) if meta is None else meta.lineage
        with _open_log_and_state(files, open_storage, data_dir) as (wal, machine):
            applied_members, applied_at = _members_and_position(machine)
            if applied_at[1] and wal.term_at(applied_at[1]) != applied_at[0]:
                wal.reset(applied_at[1], applied_at[0])
            configuration, _ = newest_configuration(wal.entries, applied_members, applied_at, ())
            survivor = configuration.get(name)
            if survivor is None:
                member_names = ", ".join(member.name for member in configuration.members) or "nobody"
                raise StartupError(
                    f"{name} is not a member according to its own log ({member_names}): recover another node",
                    code="removed_from_cluster",
                )
            # Change the id first. After a crash here, the node can neither talk to its old peers nor lead alone.
            new_id = derive_cluster_id(bootstrap_hash([name], f"recovered {rng.getrandbits(128):032x}"), [wal.node_id])
            directory.claim(Meta.of(name, new_id, ancestors))
            new_configuration = Configuration(
                (Member(name, survivor.peer_address, survivor.client_address, wal.node_id, True),)
            )
            wal.set_term(wal.term + 1, None)  # makes messages from the old leader stale
            wal.append(bytes([EntryKind.DATA]) + _skip_revisions_payload(), wal.last_index + 1, wal.term)
            wal.append(bytes([EntryKind.MEMBERS]) + new_configuration.encode(), wal.last_index + 1, wal.term)
            wal.sync()
            wal.close()
            last_index = wal.last_index
        if files.exists(f"{data_dir}/{CONFLICT_FILE}"):  # the new cluster continues this node's history
            files.remove(f"{data_dir}/{CONFLICT_FILE}")
            files.sync_dir(data_dir)
    lost_members = tuple(member.name for member in configuration.members if member.name != name)
    return RecoveryResult(new_id, ancestors[0] if ancestors else "", last_index, lost_members)


def _skip_revisions_payload() -> bytes:
    item = codec.RawAuthenticatedItem(0, 0, 0, Raw(codec.encode_request(SkipRevisions())), NODE)
    return codec.encode_batch(0, [item], versions.OLDEST)


def replay(
    files: Files,
    open_storage: OpenStorage,
    data_dir: str,
    skipped: Collection[int],
    progress: Callable[[int, bool], None],
) -> int:
    """Apply the whole log except for the `skipped` entries, then clear it so that joining nodes never receive them.

    Call this only after `recover`, because the state will diverge from that of the other nodes. If the process dies,
    both can be repeated. `progress(index, is_skipped)` is called before each entry. Returns the revision of the
    last write, without the skips of any recoveries that are replayed after it.

    Raises `StartupError` as when starting a node, and `Refused` if an entry fails or a skipped one is not a data entry.
    """
    with (
        closing(DataDirectory(files, data_dir)),
        closing(open_machine(open_storage, StateDirectory(files, f"{data_dir}/state").current())) as machine,
        closing(Wal.open(files, f"{data_dir}/wal", node_id="", applied_index=machine.applied_index)) as wal,
    ):
        files.sync_dir(f"{data_dir}/state")
        data_indexes = {index for payload, index, _ in wal.entries if payload[0] == EntryKind.DATA}
        if invalid := sorted(set(skipped) - data_indexes):
            raise Refused(
                f"entry {invalid[0]} is not in the log, or is not a data entry; run the command again with a "
                "different index"
            )
        last_revision = machine.revision
        for payload, index, term in wal.entries[machine.applied_index + 1 - wal.first_index :]:
            progress(index, index in skipped)
            revision_before = machine.revision
            try:
                machine.apply(index, term, EntryKind.NOOP if index in skipped else payload[0], payload[1:])
            except (OSError, StartupError):
                raise
            except Exception as error:
                raise Refused(f"entry {index} failed with {error!r}; run again with --skip-entry {index}") from error
            if 0 < machine.revision - revision_before < RESTORED_AHEAD:
                last_revision = machine.revision
        machine.flush()
        wal.reset(machine.applied_index, machine.applied_term)
        wal.sync()
        return last_revision


def inspect(files: Files, open_storage: OpenStorage, data_dir: str, *, digest: bool = False) -> dict[str, Any]:
    """Describe a data directory as plain data, without modifying it. Raises `StartupError`."""
    if not files.is_dir(data_dir) or not files.exists(f"{data_dir}/META"):
        raise StartupError(f"no node data found in {data_dir}")
    with closing(DataDirectory(files, data_dir)) as directory:
        meta = directory.meta()
        directory.check(meta.name)  # raises if the log is missing
        with open_checked(files, data_dir, partial(open_read_only, open_storage)) as (wal, machine):
            state: dict[str, int | str] = {"applied_index": 0} if machine is None else machine.describe(digest)
            if machine is not None:
                try:
                    machine.inspect(StateDirectory(files, f"{data_dir}/state").peek())
                except StartupError as error:
                    state["damage"] = error.message
                if reason := StateDirectory(files, f"{data_dir}/state").read_note(DIVERGED_NOTE):
                    state["diverged"] = reason.decode(errors="replace")
            members, applied_at = _members_and_position(machine)
            configuration, _ = newest_configuration(wal.entries, members, applied_at, ())
            log = {
                "node_id": wal.node_id,
                "term": wal.term,
                "voted_for": wal.voted_for,
                "first_index": wal.first_index,
                "last_index": wal.last_index,
                "last_term": wal.last_term,
                "entries_bytes": wal.size_bytes,
                "segments": [name for name in files.list_dir(f"{data_dir}/wal") if name.endswith(".wal")],
            }
    return {
        "name": meta.name,
        "cluster_id": meta.cluster_id,
        "ancestors": meta.ancestors,
        "members": [
            {
                "name": m.name,
                "peers": m.peer_address,
                "clients": m.client_address,
                "node_id": m.node_id,
                "voter": m.voter,
            }
            for m in configuration.members
        ],
        "log": log,
        "state": state,
    }
