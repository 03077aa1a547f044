"""Mutants of the integration with pysyncobj (S3, S5, S7, S8). See docs/develop/raft.md for the other S rules."""

from __future__ import annotations

import pysyncobj.syncobj

from kvstore.raft import engine as engine_module
from kvstore.raft import peers, storage
from kvstore.raft.engine import Engine, _WalJournal
from kvstore.raft.guard import Guard
from kvstore.raft.membership.roster import Roster
from kvstore.raft.model.members import Configuration
from kvstore.raft.proposals import Proposals
from tests.campaigns.simulation.faults.mutants.mutant import Catalogue, OutdatedMutant, Patches

catalogue = Catalogue()
mutant = catalogue.mutant


@mutant("S3a")
def proposal_result_ignores_term(patches: Patches) -> None:
    """A proposal gets the result of the entry at its index, even if that entry is from another term."""
    patches.rewrite(Proposals, "on_applied", ("if pending[0] == term:", "if True:"))
    patches.rewrite(Proposals, "fail_all", ("by_index, self._by_index = self._by_index, {}", "by_index = {}"))


@mutant("S3b")
def appended_proposals_reported_as_rejected(patches: Patches) -> None:
    """A deposed leader reports proposals that are already in its log as definitely rejected."""
    patches.rewrite(
        Proposals,
        "fail_all",
        ("done(None, OutcomeUnknown(reason))", 'done(None, Unavailable(reason, code="not_leader"))'),
    )


@mutant("S3c", aim="stalled leaders")
def rejected_proposals_stay_queued(patches: Patches) -> None:
    """A rejected proposal stays in the engine's queue."""
    patches.replace(Engine, "drop_proposals", lambda _self: None)


@mutant("S5a")
def whole_log_is_committed_at_start(patches: Patches) -> None:
    """A node treats its whole log as committed at startup (as stock pysyncobj may after a crash)."""
    patches.rewrite(
        Engine,
        "__init__",
        (
            "core._SyncObj__raftCommitIndex = max(1, applied_index)",
            "max(1, applied_index)\n    core._SyncObj__raftCommitIndex = max(1, wal.last_index)",
        ),
    )


@mutant("S5c", aim="stopped installs")
def skip_stale_log_reset(patches: Patches) -> None:
    """A log that lacks the last applied entry is not reset at startup."""
    patches.rewrite(
        storage,
        "reconcile",
        ("if applied and wal.term_at(applied) != machine.applied_term:", "if False:"),
    )


@mutant("S7a")
def activate_configuration_on_apply(patches: Patches) -> None:
    """A configuration takes effect when it is applied, not when it is appended."""
    patches.replace(
        peers,
        "newest_configuration",
        lambda _entries, applied, at, initial: (
            (Configuration.decode(applied), at) if applied else (Configuration.of(initial), (0, 0))
        ),
    )


@mutant("S7e", aim="short lives")
def joined_node_votes_by_name(patches: Patches) -> None:
    """A node that joined takes the vote of an earlier node with its name."""
    patches.replace(Roster, "own_view", lambda _self, config: config)


@mutant("S7b", aim="deposed leaders")
def keep_truncated_configuration(patches: Patches) -> None:
    """A configuration that was truncated from the log stays in force."""
    patches.rewrite(_WalJournal, "deleteEntriesFrom", ("self._members_changed()", "pass"))


@mutant("S7c", aim="slow voters")
def count_learners_in_quorum(patches: Patches) -> None:
    """A leader counts learners towards the commit quorum."""
    # pysyncobj enforces this rule itself, so patch the engine's private copy of that module.
    loop_body = "\n                    if self.__raftMatchIndex[node] >= commitIdx:"
    old, new = (f"for node in self.__otherNodes{extra}:{loop_body}" for extra in ("", " | self.__readonlyNodes"))
    path = pysyncobj.syncobj.__file__
    with open(path, encoding="utf-8") as file:
        source = file.read()
    if source.count(old) != 1:
        raise OutdatedMutant("pysyncobj's commit loop has changed")
    compiled = engine_module._compiled_module()[0], compile(source.replace(old, new), path, "exec")
    patches.replace(engine_module, "_compiled_module", lambda: compiled)


@mutant("S7d")
def accept_non_member_acks(patches: Patches) -> None:
    """Acknowledgements from non-members are passed to the engine."""
    patches.rewrite(Guard, "_append_reply", ("if self.members.get(peer) is None:", "if False:"))


@mutant("S8")
def enable_engine_election_timer(patches: Patches) -> None:
    """The engine's own election timer is enabled, so it campaigns without a pre-vote, even as a learner."""
    patches.replace(Engine, "_has_work", lambda _self: True)
    patches.rewrite(
        Engine,
        "tick",
        (
            "core._SyncObj__raftElectionDeadline = 0 if campaign else math.inf",
            "if campaign:\n        core._SyncObj__raftElectionDeadline = 0",
        ),
        ("core.doTick(0)\n    core._SyncObj__raftElectionDeadline = math.inf", "core.doTick(0)"),
    )
