"""Mutants of peer admission and the limit on terms (G12, G13)."""

from __future__ import annotations

from kvstore.raft.membership import proofs
from kvstore.raft.membership.roster import Roster
from kvstore.raft.wire import messages
from tests.campaigns.simulation.faults.mutants.mutant import Catalogue, Patches

catalogue = Catalogue()
mutant = catalogue.mutant


@mutant("G12a", aim="intruders")
def admissions_are_not_checked(patches: Patches) -> None:
    """An unknown node's admission is accepted without verifying its signatures."""
    patches.rewrite(proofs, "is_admitted", ("all(_verify(*signed) for signed in reversed(to_check))", "True"))


@mutant("G12b", aim="intruders")
def accept_stale_admission(patches: Patches) -> None:
    """A removed member can reconnect with its old admission."""
    patches.rewrite(proofs, "is_admitted", ("if admission.number <= trusted.number:", "if False:"))


@mutant("G12c", aim="intruders")
def skip_peer_key_check(patches: Patches) -> None:
    """A member's name and node id are enough to impersonate it."""
    patches.rewrite(Roster, "check_peer", ("if credential is None or (", "if True or ("))


@mutant("G12d", aim="intruders")
def accept_learner_as_leader(patches: Patches) -> None:
    """A node accepts appends and vote requests from a learner."""
    patches.rewrite(Roster, "may_send", ("return isinstance(message, _LEARNER_MESSAGES) or", "return True or"))


@mutant("G13a", aim="intruders")
def no_term_jump_limit(patches: Patches) -> None:
    """A node adopts any term that a voter reports, however high."""
    patches.replace(messages, "term_max", lambda _wall_ms: messages.NUMBER_MAX)
