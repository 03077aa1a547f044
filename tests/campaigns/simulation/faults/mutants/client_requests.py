"""Mutants of exactly-once semantics, log time and transactions (X1 to X5, X7, X8, X10, X11, X13)."""

from __future__ import annotations

from kvstore.client.transactions.snapshot import Snapshot
from kvstore.client.transport.call import Call
from kvstore.client.transport.frames import ClientProtocol
from kvstore.client.transport.session import WriteCall
from kvstore.protocol import counter
from kvstore.server.writes.log_clock import LogClock
from kvstore.state import txn
from kvstore.state.applier import Applier
from kvstore.state.sessions import Sessions
from tests.campaigns.simulation.faults.mutants.mutant import Catalogue, Patches

catalogue = Catalogue()
mutant = catalogue.mutant


@mutant("X1")
def no_request_deduplication(patches: Patches) -> None:
    """The state machine does not check whether it has already applied a request."""
    patches.rewrite(Sessions, "admit", ("response = session.responses.get(seq)", "response = None"))


@mutant("X2")
def execute_stale_requests(patches: Patches) -> None:
    """A delayed request is executed even though its client has abandoned and acknowledged it."""
    patches.rewrite(
        Sessions,
        "admit",
        (
            "            response = _STALE_SEQUENCE if seq > 0 else _BAD_SEQUENCE\n",
            "            return session\n",
        ),
    )


@mutant("X3")
def restart_drops_cached_responses(patches: Patches) -> None:
    """A restart restores sessions without their cached responses."""
    patches.rewrite(Sessions, "load", ("session.responses = dict(record.answers)", "session.responses = {}"))
    patches.rewrite(Sessions, "_replay", ("if isinstance(response, bytes):", "if False:"))


@mutant("X4", aim="expiring sessions")
def retry_in_new_session(patches: Patches) -> None:
    """When its session expires, a client retries a write with an unknown outcome in a new session."""
    patches.rewrite(
        WriteCall,
        "on_rejected",
        ("        if self.outcome_unknown:", "        self.outcome_unknown = False\n        if self.outcome_unknown:"),
    )


@mutant("X7")
def retry_with_new_sequence_number(patches: Patches) -> None:
    """A client retries a write with a new sequence number."""

    def on_outcome_unknown(self: WriteCall) -> None:
        if self.session is not None:
            self.session.acknowledge(self.seq)
            self.seq = self.session.allocate_seq()
        Call.on_outcome_unknown(self)

    patches.override(WriteCall, "on_outcome_unknown", on_outcome_unknown)


@mutant("X8", aim="lost connections")
def disconnect_reported_as_rejection(patches: Patches) -> None:
    """After losing its connection, a client reports that a write was definitely not executed."""
    patches.rewrite(Call, "on_lost", ("self.outcome_unknown = True", "self.outcome_unknown = False"))


@mutant("X13", aim="silent nodes")
def send_buffer_growth_resets_timeout(patches: Patches) -> None:
    """A client mistakes growth of its own send buffer for a sign that the node is alive."""
    patches.rewrite(
        ClientProtocol,
        "_poll",
        ("(backlog_bytes and unsent_bytes < backlog_bytes + written_bytes)", "unsent_bytes != backlog_bytes"),
    )


def _stamp_like_version_3_2(patches: Patches) -> None:
    """Let stamps follow a wall clock that is behind, as in a mixed cluster. X5a and X5d make that safe."""
    patches.rewrite(LogClock, "_limit_ms", ("max(wall_ms, earliest_ms)", "wall_ms"))


@mutant("X5a")
def non_monotonic_log_time(patches: Patches) -> None:
    """Log time follows the last entry's timestamp, even if that moves it backwards."""
    _stamp_like_version_3_2(patches)
    patches.rewrite(
        Applier,
        "apply_batch",
        ("max(state.position.log_time_ms, entry.log_time_ms)", "entry.log_time_ms"),
    )


@mutant("X5b")
def unclamped_entry_timestamps(patches: Patches) -> None:
    """A leader stamps entries with its wall clock, however far ahead that is."""
    patches.rewrite(LogClock, "_limit_ms", ("return min(max(wall_ms, earliest_ms), latest_ms)", "return wall_ms"))


@mutant("X5c", aim="writes after a power loss")
def timestamp_before_log_replay(patches: Patches) -> None:
    """A leader whose state has no log time uses its wall clock without first replaying its log."""
    patches.replace(LogClock, "is_known", property(lambda _self: True))
    patches.rewrite(LogClock, "_limit_ms", ("return wall_ms if self._is_empty else 0.0", "return wall_ms"))


@mutant("X5d", aim="leases and wrong clocks")
def log_time_jumps_after_a_pause(patches: Patches) -> None:
    """A new leader measures elapsed time from the first entry with the latest log time instead of the last."""
    _stamp_like_version_3_2(patches)
    patches.rewrite(
        LogClock, "observe", ("if stamped_index > self._applied_index:", "if log_time_ms > self._applied_ms:")
    )


@mutant("X10a")
def skip_read_key_validation(patches: Patches) -> None:
    """A commit does not validate the keys that the transaction read."""
    patches.rewrite(Snapshot, "conditions", ("in self.keys.copy().items()]", "in ()]"))


@mutant("X10b")
def allow_phantom_reads(patches: Patches) -> None:
    """A commit does not validate the number of records in the ranges that the transaction read."""
    patches.rewrite(
        Snapshot,
        "conditions",
        ("compares.append(Compare(start, Target.COUNT, Relation.EQUAL, count, end))", "pass"),
    )


@mutant("X11a")
def bounds_are_ignored(patches: Patches) -> None:
    """An `Add` is executed although the result is below its minimum."""
    patches.rewrite(
        counter, "apply_add", ("if add.min is not None and number < add.min:", "if False:"), imported_by=(txn,)
    )


@mutant("X11b")
def no_rollback_on_rejection(patches: Patches) -> None:
    """When an operation is rejected, the transaction's earlier writes still take effect."""
    patches.rewrite(
        txn,
        "_execute_txn",
        (
            "    result = executor.run_txn(txn)\n",
            "    try:\n"
            "        result = executor.run_txn(txn)\n"
            "    except Refused:\n"
            "        executor.finish()\n"
            "        raise\n",
        ),
    )
