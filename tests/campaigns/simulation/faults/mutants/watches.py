"""Mutants of watches (X15)."""

from __future__ import annotations

from kvstore.client.coordination.watch import Stream
from kvstore.raft.node import RaftNode
from kvstore.server.reads.watch import WatchHub
from kvstore.state import feed
from tests.campaigns.simulation.faults.mutants.mutant import Catalogue, Patches

catalogue = Catalogue()
mutant = catalogue.mutant


@mutant("X15a")
def watches_resume_without_a_barrier(patches: Patches) -> None:
    """A lagging replica accepts a watch without first catching up to the client's revision."""
    patches.rewrite(
        WatchHub, "_start_barrier", ("self._raft.read_index(partial(self.order.run, on_barrier))", "on_barrier(None)")
    )


@mutant("X15b")
def watches_miss_changes_in_a_snapshot(patches: Patches) -> None:
    """Watches miss changes that reach the node in a snapshot."""
    patches.rewrite(WatchHub, "_mark_all_behind", ("watch.state is _State.LIVE", "False"))


@mutant("X15c", aim="cut revisions")
def resume_skips_partial_revision(patches: Patches) -> None:
    """On reconnecting, a watch skips the rest of a partially received revision."""
    patches.rewrite(
        Stream,
        "_on_events",
        (
            "self._partial.extend(frame.events)",
            "self._partial.extend(frame.events); self.next_revision = frame.revision + 1",
        ),
    )


@mutant("X15d")
def catch_up_skips_partial_batch(patches: Patches) -> None:
    """If the requested revision is inside a batch, history is read only from the next batch."""
    patches.rewrite(feed.Feed, "read", ("start = batch_key", "pass"))


@mutant("X15e")
def stale_previous_record_in_batch(patches: Patches) -> None:
    """If one batch changes a key twice, the second event shows the record from before the batch."""
    patches.rewrite(feed, "_build_changes", ("before.get(key, change.before)", "change.before"))


@mutant("X15f")
def deliver_history_with_gaps(patches: Patches) -> None:
    """A slice of history is delivered to every lagging watch, even those that still need earlier changes."""
    patches.rewrite(WatchHub, "_deliver", ("first <= watch.cursor <= change_cursor", "watch.cursor <= change_cursor"))


@mutant("X15g")
def large_revisions_are_skipped(patches: Patches) -> None:
    """Live watches skip a very large revision, even if it matches them."""
    patches.rewrite(WatchHub, "_defer_large_revision", ("watch.state is _State.LIVE", "False"))


@mutant("X15h", aim="watches during installs")
def install_loses_the_next_barrier(patches: Patches) -> None:
    """An install fails pending reads before replacing their queue, so a barrier that a callback starts is lost."""
    patches.rewrite(
        RaftNode,
        "_on_snapshot_installed",
        ("interrupted_reads = self._driver.reads", "self._driver.reads.fail_all()"),
        ("interrupted_reads.fail_all()", "pass"),
    )


@mutant("X15i", aim="lagging followers")
def lagging_node_keeps_its_watches(patches: Patches) -> None:
    """A node keeps its watches and accepts reads as long as it knows a leader, however far behind it is."""
    patches.rewrite(RaftNode, "lag_error", ("if self.is_leader or ", "if self.leader or "))
