"""The mutants: for each rule of the product that can be broken by itself, a way to break it. `docs/develop/raft.md`
lists them under "The rules, and the mutant that breaks each".

Within the context `MUTANTS[name].applied()` the product lacks one rule. A simulated run with it
(`Options(mutant=name)`) must end in a violation within 200 seeds.
`python -m tests.campaigns.simulation.report.mutation_table` replays the seed that docs/develop/mutants.md records, and
searches for another one if it is stale.

The modules are named after the broken part: `of_messages` (the guard's rules about replication), `of_elections` (votes,
leadership transfers, members), `of_reads`, `of_seams` (the connections between the engine and our code), `of_the_log`
and `of_the_state` (durability), `of_requests` (exactly once, in the state machine, the server and the client),
`of_leases`, `of_watches`, `of_locks`, `of_bootstrap`, `of_access`, and `of_commands` (those of Redis).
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
from tests.campaigns.simulation.faults.mutants.mutant import Mutant, Outdated, Patches

__all__ = ["MUTANTS", "Mutant", "Outdated", "Patches"]

_ALL = [
    mutant
    for part in (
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
    for mutant in part.catalogue.mutants
]
MUTANTS: dict[str, Mutant] = {mutant.name: mutant for mutant in _ALL}
assert len(MUTANTS) == len(_ALL), "two mutants have one name"
