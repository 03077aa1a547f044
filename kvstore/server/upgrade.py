"""Upgrades a data directory from before release 2.0.0 when a node first opens it.

The old state can be read unchanged, because every field added since has a default. Old requests cannot be replayed,
because this version no longer implements their semantics, so the upgrade fails without changing anything if the log
contains an unapplied request. Unapplied no-ops and membership changes are kept: they mean the same in all versions, and
the leadership transfer during a clean shutdown often leaves a no-op behind.

There are three atomic steps, which the next start repeats after a crash:

1. Drop the applied entries from the log, so that they are never sent to a peer.
2. Write the new cluster version to the state.
3. Write `META` in the new format, which earlier releases reject.

Nodes need not have stopped at the same entry. Suppose n1 and n2 have applied entry 100, and n3 only has entry 98. Each
upgrades its own state. n3 cannot win an election, and the leader no longer has entry 99, so n3 receives a snapshot.
"""

from __future__ import annotations

from contextlib import closing

import msgspec

from kvstore.protocol import versions
from kvstore.protocol.errors import StartupError
from kvstore.raft.log.wal import Wal
from kvstore.raft.model.fsm import EntryKind
from kvstore.raft.snapshot.state_directory import StateDirectory
from kvstore.server.identity import DATA_FORMAT, DataDirectory, Meta
from kvstore.state.storage import layout
from kvstore.state.storage.storage import OpenStorage
from kvstore.system.env import Files


def upgrade(files: Files, open_storage: OpenStorage, directory: DataDirectory, meta: Meta) -> None:
    """Upgrade the directory to the current format, if necessary.

    Raises OSError, or `StartupError` for a damaged file or an unapplied request (`data_format_older`).
    """
    if meta.format == DATA_FORMAT:
        return
    state_path = StateDirectory(files, f"{directory.path}/state").existing_path()
    log_path = f"{directory.path}/wal"
    index, term = _read_applied_position(open_storage, state_path) if state_path else (0, 0)
    log = Wal.open(files, log_path, node_id="", read_only=True)
    log.check_no_gap(index)
    # A log that lacks the state's last entry predates a snapshot, so its entries are obsolete.
    log_matches_state = not index or log.term_at(index) == term
    unapplied = [entry for entry in log.entries if entry[1] > index] if log_matches_state else []
    if any(payload[0] == EntryKind.DATA for payload, _, _ in unapplied):
        raise _unclean_shutdown_error(directory.path, index, log.last_index)
    if index:
        log = Wal.open(files, log_path, node_id="")
        try:
            log.reset(index, term)
            for entry in unapplied:
                log.append(*entry)
            log.sync(in_new_segment=True)
        finally:
            log.release()
        with closing(open_storage(state_path)) as storage:
            batch = storage.batch()
            batch.put(layout.M_FORMAT, b"%d" % versions.OLDEST)
            storage.write(batch)
            storage.flush()
    directory.claim(Meta.of(meta.name, meta.cluster_id, meta.ancestors, meta.founders, meta.first_members))


def _read_applied_position(open_storage: OpenStorage, path: str) -> tuple[int, int]:
    with closing(open_storage(path, True)) as storage:
        encoded = storage.get(layout.M_POSITION)
    if encoded is None:
        return 0, 0
    try:
        position = layout.decode_position(encoded)
    except msgspec.DecodeError as error:
        raise StartupError(f"the state in {path} is damaged: {error}", code="state_damaged") from error
    return position.index, position.term


def _unclean_shutdown_error(path: str, applied_index: int, last_index: int) -> StartupError:
    return StartupError(
        f"{path} is from an earlier release and was not stopped cleanly: its log ends at entry {last_index}, and its "
        f"state at entry {applied_index}. This version cannot replay those entries; nothing was changed. Start the "
        "earlier release again on all nodes that are not upgraded yet, and stop all clients. Wait until `kvstore "
        "status` shows the same applied entry on those nodes, send SIGTERM to all of them simultaneously, and start "
        "this version again. If a majority is already upgraded, remove this node with `kvstore leave` instead, and "
        "join it with an empty directory. Alternatively, restore a backup",
        code="data_format_older",
    )
