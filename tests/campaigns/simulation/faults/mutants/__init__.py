"""Mutants, each of which removes one of the rules listed in `docs/develop/raft.md`.

The rule is disabled within `MUTANTS[name].applied()`. Simulating with `Options(mutant=name)` must produce a violation
within 200 seeds. `report/mutation_table.py` replays the seed recorded in docs/develop/mutants.md, and searches for
another if it is stale.
"""

from __future__ import annotations

from tests.campaigns.simulation.faults.mutants import (
    access,
    admission,
    bootstrap,
    client_requests,
    elections,
    engine,
    indexes,
    leases,
    locks,
    messages,
    reads,
    redis_commands,
    state,
    wal,
    watches,
)
from tests.campaigns.simulation.faults.mutants.mutant import Mutant, OutdatedMutant, Patches

__all__ = ["MUTANTS", "Mutant", "OutdatedMutant", "Patches"]

_ALL = [
    mutant
    for module in (
        messages,
        elections,
        admission,
        reads,
        engine,
        wal,
        state,
        bootstrap,
        client_requests,
        leases,
        watches,
        locks,
        access,
        redis_commands,
        indexes,
    )
    for mutant in module.catalogue.mutants
]
MUTANTS: dict[str, Mutant] = {mutant.name: mutant for mutant in _ALL}
assert len(MUTANTS) == len(_ALL), "duplicate mutant name"
