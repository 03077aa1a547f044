"""Converts a data directory of an earlier release (1.0.0, or a commit before 2.0.0) when a node first opens it.

The state of those releases can be read as it is: each later field has a default. Their requests cannot be replayed,
because this program lacks their rules. So the upgrade refuses a log with a request that the state has not applied, and
changes nothing. Unapplied no-ops and membership changes stay in the log: they mean the same in all versions, and a
leadership transfer during a clean stop often leaves a no-op behind.

The upgrade has three steps. Each is atomic, and after a crash the next start repeats them:

1. Drop the applied entries from the log, so that no peer is ever sent one.
2. Write the new cluster version into the state.
3. Write `META` in the new format. Earlier releases refuse it.

Nodes need not have stopped at the same entry. Example: n1 and n2 have applied entry 100, and n3 only has entry 98. Each
upgrades its own state. n3 cannot win an election, and the leader no longer has entry 99, so n3 gets a snapshot.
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
    """Bring a directory with this `meta` to the current format, unless it has that format already.

    Raises OSError and `StartupError`: `data_format_older` for an unapplied request, or the error of a damaged file.
    """
    if meta.format == DATA_FORMAT:
        return
    state_path, log_path = StateDirectory(files, f"{directory.path}/state").found(), f"{directory.path}/wal"
    index, term = _applied(open_storage, state_path) if state_path else (0, 0)
    log = Wal.open(files, log_path, node_id="", read_only=True)
    log.check_no_gap(index)
    # A log that lacks the state's last entry is from before a snapshot, and its entries no longer count.
    is_continued = not index or log.term_at(index) == term
    unapplied = [entry for entry in log.entries if entry[1] > index] if is_continued else []
    if any(payload[0] == EntryKind.DATA for payload, _, _ in unapplied):
        raise _not_stopped_cleanly(directory.path, index, log.last_index)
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


def _applied(open_storage: OpenStorage, path: str) -> tuple[int, int]:
    """Return the index and the term of the last entry that a state has applied, or zeroes. Writes nothing."""
    with closing(open_storage(path, True)) as storage:
        encoded = storage.get(layout.M_POSITION)
    if encoded is None:
        return 0, 0
    try:
        position = layout.decode_position(encoded)
    except msgspec.DecodeError as error:
        raise StartupError(f"the state in {path} is damaged: {error}", code="state_damaged") from error
    return position.index, position.term


def _not_stopped_cleanly(path: str, applied_index: int, last_index: int) -> StartupError:
    return StartupError(
        f"{path} is from an earlier release and was not stopped cleanly: its log ends at entry {last_index}, and its "
        f"state at entry {applied_index}. This program cannot replay those entries; nothing was changed. Start the "
        "earlier release again on all nodes that are not upgraded yet, and stop all clients. Wait until `kvstore "
        "status` shows the same applied entry on these nodes, send SIGTERM to all of them at the same moment, and "
        "start this program again. If a majority is upgraded already, remove this node with `kvstore leave` instead, "
        "and join it with an empty directory. Or restore a backup",
        code="data_format_older",
    )
