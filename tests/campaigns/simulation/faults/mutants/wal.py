"""Mutants of the write-ahead log and its durability (D1 to D6, D11, D15, D17 to D19, D31, D34, D35)."""

from __future__ import annotations

from kvstore.raft.driver import Driver
from kvstore.raft.engine import _WalJournal
from kvstore.raft.health.integrity import IntegrityChecker
from kvstore.raft.log import record_format
from kvstore.raft.log import wal as wal_module
from kvstore.raft.log.wal import Wal
from kvstore.raft.node import RaftNode
from tests.campaigns.simulation.faults.mutants.mutant import Catalogue, Patches

catalogue = Catalogue()
mutant = catalogue.mutant


@mutant("D1")
def ack_before_sync(patches: Patches) -> None:
    """A follower acknowledges entries before they are synced."""
    patches.rewrite(
        Driver,
        "_send_when_durable",
        ("self._outbox.add(peer, message, wal.position)", "self._outbox.add(peer, message, 0)"),
    )


@mutant("D2a")
def vote_before_sync(patches: Patches) -> None:
    """A node sends a vote before its term and vote are synced."""
    patches.rewrite(
        Driver,
        "_emit",
        (
            'self._outbox.add(peer, VoteReply(raw["term"]), position)',
            'self._outbox.add(peer, VoteReply(raw["term"]), 0)',
        ),
    )


@mutant("D2b")
def request_votes_before_sync(patches: Patches) -> None:
    """A candidate asks for votes before its new term and its vote for itself are synced."""
    patches.rewrite(
        Driver, "_emit", ("self._outbox.add(peer, message, position)", "self._outbox.add(peer, message, 0)")
    )


@mutant("D3a")
def votes_are_not_recorded(patches: Patches) -> None:
    """The log records a node's term, but not its vote."""
    patches.rewrite(
        _WalJournal, "setCurrentTerm", ("self._wal.set_term(term, votedForNodeId)", "self._wal.set_term(term, None)")
    )


@mutant("D3b")
def terms_are_not_recorded(patches: Patches) -> None:
    """The log records neither term nor vote."""
    patches.rewrite(_WalJournal, "setCurrentTerm", ("self._wal.set_term(term, votedForNodeId)", "pass"))


@mutant("D3c", aim="snapshots of a new term")
def reset_does_not_record_the_term(patches: Patches) -> None:
    """Resetting the log to a snapshot from a later term does not record that term."""
    patches.rewrite(Wal, "reset", ("if term > self.term:", "if False:"))


@mutant("D4a")
def new_segment_without_a_directory_sync(patches: Patches) -> None:
    """A new segment is renamed, but the directory is not synced."""
    patches.rewrite(Wal, "_create_segment", ("self._files.sync_dir(self._directory)", "pass"))


@mutant("D4b")
def first_batch_of_a_segment_is_not_synced(patches: Patches) -> None:
    """A new segment is synced with only its header, and is renamed before its first batch is on the disk."""
    patches.rewrite(
        Wal,
        "_create_segment",
        (
            "file.write_at(0, [header_bytes, *batch.buffers, ",
            "file.write_at(0, [header_bytes])\n        later = ([*batch.buffers, ",
        ),
        ("file.sync()", "file.sync()\n        file.write_at(len(header_bytes), later)"),
    )


@mutant("D4c")
def non_atomic_segment_creation(patches: Patches) -> None:
    """A new segment is written under its final name, so a crash can leave it incomplete."""
    patches.rewrite(
        Wal,
        "_create_segment",
        ('temp_path = f"{self._directory}/{_TEMP_NAME}"', "temp_path = batch.segment.path"),
        ("self._files.rename(temp_path, batch.segment.path)", "pass"),
    )


@mutant("D4d", aim="renamed segments")
def skip_log_directory_sync_on_open(patches: Patches) -> None:
    """Opening a log does not sync its directory, although an earlier process may have left a rename unsynced."""
    patches.rewrite(Wal, "_prepare_for_writing", ("self._files.sync_dir(self._directory)", "pass"))


@mutant("D5a", aim="torn writes")
def reject_torn_tail(patches: Patches) -> None:
    """A log whose last batch was torn by a power loss counts as damaged."""
    patches.rewrite(
        record_format,
        "read_records",
        (
            "return records, Tail(offset, position, batch_start, used_bytes - offset)",
            "raise SegmentDamaged(offset, reason)",
        ),
        imported_by=(wal_module,),
    )


@mutant("D5b", aim="flipped bytes")
def truncate_log_at_damage(patches: Patches) -> None:
    """The log is truncated at the first unreadable record, even if that record was synced."""
    patches.rewrite(
        record_format,
        "read_records",
        ("if position < synced_until:", "if position < synced_until and end_position is not None:"),
        ("if (proof := _find_sync_proof(seed, data, offset, position)) is not None:", "proof = 0\n    if False:"),
        imported_by=(wal_module,),
    )


@mutant("D34a", aim="rotting logs")
def reject_damage_in_applied_entries(patches: Patches) -> None:
    """A log with a damaged payload fails to open even if the state already contains that entry."""
    patches.rewrite(
        record_format, "read_records", ("record_header.index <= applied_index", "False"), imported_by=(wal_module,)
    )


@mutant("D34b", aim="rotting logs")
def scrub_skips_the_log(patches: Patches) -> None:
    """A scrub skips the log, so damage goes undetected until the next restart."""
    patches.rewrite(IntegrityChecker, "_verify", ("verify_log(is_cancelled)", '""'))


@mutant("D34c", aim="rotting logs")
def rewrite_is_not_atomic(patches: Patches) -> None:
    """A rewrite removes the old segments before the new one is durable."""
    patches.rewrite(
        Wal, "rewrite", ("self.truncate_from(0)", "self.truncate_from(0); self._remove(self._obsolete_paths)")
    )


@mutant("D35", aim="lost segments")
def ignore_missing_segment(patches: Patches) -> None:
    """A log is opened although its last segment says that another one follows."""
    patches.rewrite(Wal, "_load", ("record.index == CONTINUED", "False"))


@mutant("D6a", aim="flipped bytes")
def payload_checksum_is_ignored(patches: Patches) -> None:
    """Payload checksums are not verified."""
    patches.rewrite(
        record_format,
        "read_records",
        (" or crc32c(0, payload) != record_header.payload_checksum:", ":"),
        imported_by=(wal_module,),
    )


@mutant("D6b", aim="flipped headers")
def header_checksum_is_ignored(patches: Patches) -> None:
    """Header checksums, which also bind a record to its position and its log, are not verified."""
    patches.rewrite(
        record_format,
        "_read_header",
        ("if crc32c(seed, checksummed) != _CHECKSUM.unpack_from(data, end - _CHECKSUM.size)[0]:", "if False:"),
    )


@mutant("D11a", aim="failing syncs")
def retry_failed_sync(patches: Patches) -> None:
    """A failed sync is retried. The retry succeeds, so the lost data counts as durable."""
    patches.rewrite(
        Wal,
        "_make_durable",
        (
            "            batch.file.sync()\n",
            "            try:\n"
            "                batch.file.sync()\n"
            "            except OSError:\n"
            "                batch.file.sync()\n",
        ),
    )


@mutant("D11b")
def ignore_disk_failure(patches: Patches) -> None:
    """A node stays in consensus after its disk fails. If it leads, it keeps its term but cannot commit."""
    patches.replace(RaftNode, "_fail_storage", lambda _self, _error: None)


@mutant("D15")
def sync_covers_later_entries(patches: Patches) -> None:
    """A background sync is assumed to cover entries that were appended after it started."""
    patches.rewrite(
        Wal,
        "finish_sync",
        ("self.synced_position = batch.end_position", "self.synced_position = self.position"),
        ("self.durable_index = self._syncing_index", "self.durable_index = self.last_index"),
    )


@mutant("D17")
def truncation_is_not_recorded(patches: Patches) -> None:
    """A truncation happens in memory only."""
    patches.rewrite(
        Wal, "truncate_from", ('self._write(RecordKind.TRUNCATE, index if keep_count else 0, 0, b"")', "pass")
    )


@mutant("D18", aim="removed segments")
def remove_segments_before_sync(patches: Patches) -> None:
    """An obsolete segment is removed before the record that drops it is durable."""
    patches.rewrite(
        Wal,
        "drop_before",
        (
            "self._obsolete_paths += [segment.path for segment in segments[:obsolete_count]]",
            "self._remove([segment.path for segment in segments[:obsolete_count]])",
        ),
    )


@mutant("D19", aim="failing syncs")
def skip_tail_rewrite_on_open(patches: Patches) -> None:
    """Opening a log does not rewrite its last batch, which the previous process may not have synced."""
    patches.rewrite(
        Wal,
        "_repair_tail",
        ("if batch_bytes := tail.position - tail.batch_start:", "if batch_bytes := 0:"),
        ("    file.sync()", "    pass"),
    )


@mutant("D31", aim="truncated segments")
def short_segment_is_accepted(patches: Patches) -> None:
    """A last segment that is shorter than its allocated size is treated as a torn tail."""
    patches.rewrite(Wal, "open", ("if newest.size_bytes < allocated_bytes and not is_unused:", "if False:"))
