"""Search for the most expensive requests and list the worst ten. Exit with code 1 if any exceeds a limit.

Every command and request type first gets a random input. The most expensive inputs are then mutated, keeping mutations
that cost more. An input that exceeds a limit is measured up to three times, and the lowest values count.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from itertools import count
from pathlib import Path
from random import Random
from typing import NamedTuple

from kvstore.protocol import model
from tests.campaigns.costs import inputs, trial
from tests.campaigns.costs.trial import Cost

BLOCKING_MS_MAX = 100
# Applies to a whole log entry, which may do 1.5 times the work allowed for one request.
TOTAL_MS_MAX = 4000
MEMORY_MIB_MAX = 400
_TOP_COUNT = 10


class Candidate(NamedTuple):
    name: str
    genes: list[int]
    cost: Cost


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.costs", description=__doc__)
    parser.add_argument("names", nargs="*", help="commands or request types, such as SORT or Txn (default: all)")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--minutes", type=float, default=10, help="search duration; each command runs at least once")
    parser.add_argument("--scale", type=float, default=1, help="scale factor for data sizes and the work limit")
    parser.add_argument("--slack", type=float, default=1, help="multiplier for the time limits, for busy machines")
    options = parser.parse_args()
    names = options.names or [*inputs.SYNTAX, inputs.EFFECTS, *inputs.NATIVE, *["Txn", "Range"] * 5]
    limits = (BLOCKING_MS_MAX * options.slack, TOTAL_MS_MAX * options.slack * options.scale, MEMORY_MIB_MAX)
    rng = Random(options.seed)
    deadline = time.monotonic() + 60 * options.minutes
    worst: dict[str, Candidate] = {}

    def limit_ratio(cost: Cost) -> float:
        return max(value / limit for value, limit in zip(cost[:3], limits, strict=True))

    def attempt(name: str, genes: list[int]) -> None:
        cost = trial.measure(store, name, genes, options.scale)
        for _ in range(2):
            if limit_ratio(cost) > 1 and (name not in worst or limit_ratio(cost) > limit_ratio(worst[name].cost)):
                rerun = trial.measure(store, name, genes, options.scale)
                cost = Cost(*map(min, cost[:3], rerun[:3]), cost.response)
        if name not in worst or limit_ratio(cost) > limit_ratio(worst[name].cost):
            worst[name] = Candidate(name, genes, cost)
            if limit_ratio(cost) > 1:
                print("limit exceeded:", _describe(worst[name], options.scale), flush=True)

    def ranked() -> list[Candidate]:
        return sorted(worst.values(), key=lambda candidate: -limit_ratio(candidate.cost))

    with tempfile.TemporaryDirectory(prefix="kvstore-costs-") as directory:
        store = Path(directory, "state")
        assert trial.run_in_child(lambda: trial.populate(store, options.scale)), "could not populate the store"
        for attempts in count():
            if attempts >= len(names) and time.monotonic() >= deadline:
                break
            if attempts < len(names) or attempts % 2:
                name = names[attempts] if attempts < len(names) else rng.choice(names)
                attempt(name, [rng.getrandbits(16) for _ in range(inputs.GENE_COUNT)])
            else:
                name, genes, _ = rng.choice(ranked()[: 4 * _TOP_COUNT])
                attempt(name, [rng.getrandbits(16) if rng.random() < 0.2 else gene for gene in genes])
    print(f"The worst of {attempts} inputs. Limits: {limits[0]:g} ms blocking, {limits[1]:g} ms total, {limits[2]} MiB")
    for candidate in ranked()[:_TOP_COUNT]:
        print(_describe(candidate, options.scale))
    return int(limit_ratio(ranked()[0].cost) > 1)


def _describe(candidate: Candidate, scale: float) -> str:
    case = inputs.generate(candidate.name, candidate.genes, scale)
    cost = candidate.cost
    request = case.requests[0]
    summary = repr(request)[:150]
    if candidate.name in inputs.SYNTAX:
        assert isinstance(request, model.RunCommands)
        commands = [command for block in request.blocks for command in block.commands]
        words = [
            word[:12].decode(errors="replace") + (f"…({len(word)})" if len(word) > 12 else "")
            for word in commands[-1][:9]
        ]
        summary = f"{len(commands)} x {' '.join(words)} ({len(commands[-1])} words, {len(request.blocks)} blocks)"
    flags = ", restricted key" * case.is_restricted + ", events" * case.events
    figures = f"{cost.blocking_ms:6.0f} ms blocking {cost.total_ms:6.0f} ms total {cost.memory_mib:5.0f} MiB"
    return f"{figures}  {len(case.requests)} x {summary}{flags} -> {cost.response}"


if __name__ == "__main__":
    sys.exit(main())
