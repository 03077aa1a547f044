"""Mutants of snapshots, flushes, repairs and data directory ownership (D8 to D10, D13, D21, D22, D32, D33)."""

from __future__ import annotations

from kvstore.raft.flush import StateFlusher
from kvstore.raft.health.health import StateHealth
from kvstore.raft.membership.roster import Roster
from kvstore.raft.snapshot.receiver import SnapshotReceiver
from kvstore.raft.snapshot.repair import Repair
from kvstore.raft.snapshot.state_directory import StateDirectory
from kvstore.raft.storage import NodeStorage
from kvstore.server import node as server_node
from kvstore.server.node import ServerNode
from kvstore.server.scrub import Scrub
from kvstore.state import machine as state_machine
from kvstore.state.applier import Applier
from tests.campaigns.simulation.faults.mutants.mutant import Catalogue, Patches

catalogue = Catalogue()
mutant = catalogue.mutant


@mutant("D8", aim="stopped installs")
def reset_log_before_state_switch(patches: Patches) -> None:
    """A snapshot install resets the log before switching to the received state."""
    patches.rewrite(
        NodeStorage,
        "install",
        ("    self.directory.switch(path)\n", ""),
        (
            "    self.wal.sync()\n",
            "    self.wal.sync()\n    self.directory.switch(path)\n",
        ),
    )


@mutant("D9a", aim="damaged snapshots")
def snapshot_is_not_verified(patches: Patches) -> None:
    """A received snapshot's checksums are not verified. D32a would also catch the damage, so it is skipped too."""
    patches.rewrite(SnapshotReceiver, "_on_verified", ("self._inspect(transfer.path)", "transfer.offer.checkpoint"))
    patches.rewrite(SnapshotReceiver, "_verify", ("if describe(files, transfer.path, info.name) != info:", "if False:"))


@mutant("D9b", aim="stopped installs")
def snapshot_is_not_synced(patches: Patches) -> None:
    """A received snapshot's files are not synced before the state pointer switches to them."""
    patches.rewrite(SnapshotReceiver, "_verify", ("file.sync()", "pass"))


@mutant("D32a", aim="rotting senders")
def skip_snapshot_record_scan(patches: Patches) -> None:
    """Neither the sender nor the receiver of a snapshot reads its records, so damage is copied to another node."""
    patches.rewrite(
        state_machine, "inspect_checkpoint", ("storage.verify(is_cancelled)", "pass"), imported_by=(server_node,)
    )


@mutant("D32b", aim="latent damage")
def ignore_state_damage(patches: Patches) -> None:
    """A node that has found damage in its state keeps serving, and never repairs it."""
    patches.rewrite(StateHealth, "check", ("self._request_repair(now, members, replicas)", "pass"))


@mutant("D32c", aim="latent damage")
def scrub_skips_file_verification(patches: Patches) -> None:
    """A scrub does not verify files, so damage goes undetected until a read hits it."""
    patches.rewrite(Scrub, "_verify", ("self._raft.health.integrity.request()", "pass"))


@mutant("D33a", aim="latent damage")
def repair_wipes_log(patches: Patches) -> None:
    """A repair also empties the log, as if the node had been wiped, but under the same node id."""
    patches.rewrite(
        Repair,
        "__init__",
        (
            "    self._requests =",
            '    files.remove_tree(f"{data_dir}/wal")\n'
            '    Wal.open(files, f"{data_dir}/wal", node_id=wal.node_id).close()\n'
            "    self._requests =",
        ),
    )


@mutant("D33g", aim="stopped repairs")
def cleanup_deletes_replacement_state(patches: Patches) -> None:
    """A running node deletes the replacement for its damaged state as a leftover before swapping it in."""
    patches.rewrite(StateHealth, "replace_state", ("self._directory.retain(path)", "pass"))


@mutant("D10a", aim="removed segments")
def compact_log_before_flush(patches: Patches) -> None:
    """The log is compacted when a flush starts instead of when it completes."""
    patches.rewrite(
        StateFlusher,
        "step",
        (
            "        self._env.scheduler.run_in_thread(",
            "        self._wal.drop_before(machine.applied_index, 0)\n        self._env.scheduler.run_in_thread(",
        ),
    )


@mutant("D10b", aim="removed segments")
def compact_log_to_applied_index(patches: Patches) -> None:
    """After a flush, the log is compacted up to the applied index instead of the flushed index."""
    patches.rewrite(
        StateFlusher,
        "step",
        (
            "self._on_flush_done",
            "lambda index, error: self._on_flush_done(machine.applied_index, error)",
        ),
    )
    patches.rewrite(
        StateFlusher,
        "_on_flush_done",
        ("self._drop_before(needed_index)", "self._wal.drop_before(index, 0)"),
    )


@mutant("D22")
def non_atomic_applied_position(patches: Patches) -> None:
    """An entry's changes and the applied position are written in separate batches."""
    patches.rewrite(
        Applier,
        "_commit",
        (
            "batch.put(M_POSITION, layout.encode(position))",
            "first = state.storage.batch()\n"
            "    first.put(M_POSITION, layout.encode(position))\n"
            "    state.storage.write(first)",
        ),
    )


@mutant("D21b", aim="renamed pointers")
def skip_state_pointer_sync_on_open(patches: Patches) -> None:
    """The state pointer is read without a directory sync, although its rename may not be durable."""
    patches.rewrite(
        StateDirectory,
        "_read_pointer",
        ("        files.sync_dir(directory)\n        name = _decode", "        name = _decode"),
    )


@mutant("D13a", aim="first starts")
def write_meta_before_log(patches: Patches) -> None:
    """META is written before the log whose existence it asserts."""
    patches.rewrite(
        ServerNode,
        "_open",
        (
            "self._directory.ensure_log(self._env.rng)",
            "self._directory.claim(Meta.of(options.name, options.cluster_id))",
        ),
    )


@mutant("D13c")
def accept_wiped_node(patches: Patches) -> None:
    """A node that lost its data directory is accepted as the original member."""
    patches.replace(Roster, "check_peer", lambda _self, _identity: None)


@mutant("D13d", aim="last replacement")
def reject_replacement_member(patches: Patches) -> None:
    """A node that was down while a member was replaced under the same name rejects the replacement forever."""
    patches.rewrite(
        Roster, "check_peer", ("self._is_admitted(identity)", "member is None and self._is_admitted(identity)")
    )
