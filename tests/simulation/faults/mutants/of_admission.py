"""Mutants of the rules G12 and G13: who may take part, and how far terms may jump."""

from __future__ import annotations

from kvstore.raft import proofs
from kvstore.raft.roster import Roster
from kvstore.raft.wire import messages
from tests.simulation.faults.mutants.mutant import Catalogue, Patches
from tests.simulation.faults.nemesis import FAULTS

catalogue = Catalogue()
mutant = catalogue.mutant
# An intruder has to come while there is a learner, or after a node has joined and left. So these runs do little else.
_OTHER_FAULTS = tuple(kind for kind in FAULTS if kind not in ("intruder", "join and leave", "hand over"))


@mutant("G12a", without=_OTHER_FAULTS)
def admissions_are_not_checked(patches: Patches) -> None:
    """An unknown node is believed if it names a voter as the signer of its admission."""
    patches.rewrite(proofs, "is_admitted", ("all(_is_signed(*signed) for signed in reversed(to_check))", "True"))


@mutant("G12b", without=_OTHER_FAULTS)
def old_admissions_count(patches: Patches) -> None:
    """A removed member gets in with the admission that it had."""
    patches.rewrite(proofs, "is_admitted", ("if admission.number <= known.number:", "if False:"))


@mutant("G12c", without=_OTHER_FAULTS)
def name_and_id_are_enough(patches: Patches) -> None:
    """A node that knows the name and the node id of a member is taken for that member."""
    patches.rewrite(Roster, "judge", ("if credential is None or (", "if True or ("))


@mutant("G12d", without=_OTHER_FAULTS)
def learners_may_lead(patches: Patches) -> None:
    """A node takes appends and requests for votes from a learner."""
    patches.rewrite(Roster, "may_say", ("return isinstance(message, _OF_LEARNERS) or", "return True or"))


@mutant("G13a", without=_OTHER_FAULTS)
def any_term_is_adopted(patches: Patches) -> None:
    """A node jumps to any term that a voter reports, even to the last one."""
    patches.replace(messages, "term_max", lambda _wall_ms: messages.NUMBER_MAX)
