"""Mutants, each of which removes one of the rules listed in `docs/develop/raft.md`.

The rule is disabled within `MUTANTS[name].applied()`. Simulating with `Options(mutant=name)` must produce a violation
within 200 seeds. `report/mutation_table.py` replays the seed recorded in docs/develop/mutants.md, and searches for
another if it is stale.
"""

from __future__ import annotations

from tests.campaigns.simulation.faults.mutants import (
    of_access,
    of_admission,
    of_bootstrap,
    of_commands,
    of_elections,
    of_leases,
    of_locks,
    of_messages,
    of_reads,
    of_requests,
    of_seams,
    of_the_log,
    of_the_state,
    of_watches,
)
from tests.campaigns.simulation.faults.mutants.mutant import Mutant, OutdatedMutant, Patches

__all__ = ["MUTANTS", "Mutant", "Outdated", "Patches"]

_ALL = [
    mutant
    for module in (
        of_messages,
        of_elections,
        of_admission,
        of_reads,
        of_seams,
        of_the_log,
        of_the_state,
        of_bootstrap,
        of_requests,
        of_leases,
        of_watches,
        of_locks,
        of_access,
        of_commands,
    )
    for mutant in module.catalogue.mutants
]
MUTANTS: dict[str, Mutant] = {mutant.name: mutant for mutant in _ALL}
assert len(MUTANTS) == len(_ALL), "duplicate mutant name"
