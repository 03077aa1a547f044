"""Mutants of the rules G12 and G13: who may take part, and how far terms may jump."""

from __future__ import annotations

from kvstore.raft.membership import proofs
from kvstore.raft.membership.roster import Roster
from kvstore.raft.wire import messages
from tests.campaigns.simulation.faults.mutants.mutant import Catalogue, Patches

catalogue = Catalogue()
mutant = catalogue.mutant


@mutant("G12a", aim="intruders")
def admissions_are_not_checked(patches: Patches) -> None:
    """An unknown node is believed if it names a voter as the signer of its admission."""
    patches.rewrite(proofs, "is_admitted", ("all(_verify(*signed) for signed in reversed(to_check))", "True"))


@mutant("G12b", aim="intruders")
def old_admissions_count(patches: Patches) -> None:
    """A removed member gets in with the admission that it had."""
    patches.rewrite(proofs, "is_admitted", ("if admission.number <= trusted.number:", "if False:"))


@mutant("G12c", aim="intruders")
def name_and_id_are_enough(patches: Patches) -> None:
    """A node that knows the name and the node id of a member is taken for that member."""
    patches.rewrite(Roster, "check_peer", ("if credential is None or (", "if True or ("))


@mutant("G12d", aim="intruders")
def learners_may_lead(patches: Patches) -> None:
    """A node takes appends and requests for votes from a learner."""
    patches.rewrite(Roster, "may_send", ("return isinstance(message, _LEARNER_MESSAGES) or", "return True or"))


@mutant("G13a", aim="intruders")
def any_term_is_adopted(patches: Patches) -> None:
    """A node jumps to any term that a voter reports, even to the last one."""
    patches.replace(messages, "term_max", lambda _wall_ms: messages.NUMBER_MAX)
