"""Mutants of linearizable reads: the read index, and the reads that use it (G10, X6, X9, X12)."""

from __future__ import annotations

from kvstore.client.submitter import Submitter
from kvstore.raft.reads import ReadIndex
from kvstore.server.reads.reads import Reads
from tests.campaigns.simulation.faults.mutants.mutant import Catalogue, Patches

catalogue = Catalogue()
mutant = catalogue.mutant


@mutant("G10b", aim="reads at a lonely leader")
def reads_without_a_quorum(patches: Patches) -> None:
    """A leader serves reads without confirming its leadership."""
    patches.rewrite(
        ReadIndex,
        "_complete_rounds",
        ("while self._rounds and self.members.has_quorum(self._rounds[0].acks):", "while self._rounds:"),
    )


@mutant("G10c")
def read_joins_an_earlier_round(patches: Patches) -> None:
    """A read joins a round of probes that was sent before it arrived."""
    patches.rewrite(
        ReadIndex,
        "step",
        (
            "        if self._waiting and len(self._rounds) < ROUNDS_MAX",
            "        if self._waiting and self._rounds:\n"
            "            self._rounds[-1].waiting.extend(self._waiting)\n"
            "            self._waiting = []\n"
            "        if self._waiting and len(self._rounds) < ROUNDS_MAX",
        ),
    )


@mutant("G10d", aim="reads at a new leader")
def reads_before_the_first_commit(patches: Patches) -> None:
    """A new leader serves reads at a commit index that may lack entries committed by its predecessor."""
    patches.rewrite(ReadIndex, "step", (" and commit_term == self._engine.term:", ":"))


@mutant("X6")
def read_skips_apply_wait(patches: Patches) -> None:
    """A read is served as soon as its index is known, although the replica has not applied that far."""
    patches.rewrite(
        ReadIndex, "_wait_for", ("elif index <= self._applied:", "else:\n        done(None)\n    if False:")
    )


@mutant("X9")
def non_monotonic_local_reads(patches: Patches) -> None:
    """A local read omits the client's last seen revision, so a lagging replica may serve it."""
    patches.rewrite(
        Submitter, "submit_read", ("min_revision = max(self.revision, revision)", "min_revision = revision")
    )


@mutant("X12", aim="slow reads")
def read_joins_an_earlier_barrier(patches: Patches) -> None:
    """A read shares a barrier that was requested before it arrived."""
    patches.rewrite(
        Reads,
        "_start_round",
        (
            "        if error is None:\n",
            "        if error is None:\n"
            "            reads.extend(self._next_round)\n"
            "            self._next_round = []\n",
        ),
    )
