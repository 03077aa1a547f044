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

HOLD_MS_MAX = 100
# Applies to a whole log entry, which may do 1.5 times the work allowed for one request.
TOTAL_MS_MAX = 4000
MEMORY_MIB_MAX = 400
_WORST = 10


class Found(NamedTuple):
    name: str
    genes: list[int]
    cost: Cost


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.costs", description=__doc__)
    parser.add_argument("names", nargs="*", help="commands or request types, such as SORT or Txn (default: all)")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--minutes", type=float, default=10, help="search duration; every name is tried at least once")
    parser.add_argument("--scale", type=float, default=1, help="scale factor for data sizes and the work limit")
    parser.add_argument("--slack", type=float, default=1, help="multiplier for the time limits, for busy machines")
    options = parser.parse_args()
    names = options.names or [*inputs.SYNTAX, inputs.EFFECTS, *inputs.NATIVE, *["Txn", "Range"] * 5]
    limits = (HOLD_MS_MAX * options.slack, TOTAL_MS_MAX * options.slack * options.scale, MEMORY_MIB_MAX)
    chance, until = Random(options.seed), time.monotonic() + 60 * options.minutes
    worst: dict[str, Found] = {}

    def share(cost: Cost) -> float:
        return max(value / limit for value, limit in zip(cost[:3], limits, strict=True))

    def attempt(name: str, genes: list[int]) -> None:
        cost = trial.measure(store, name, genes, options.scale)
        for _ in range(2):
            if share(cost) > 1 and (name not in worst or share(cost) > share(worst[name].cost)):
                again = trial.measure(store, name, genes, options.scale)
                cost = Cost(*map(min, cost[:3], again[:3]), cost.answer)
        if name not in worst or share(cost) > share(worst[name].cost):
            worst[name] = Found(name, genes, cost)
            if share(cost) > 1:
                print("limit exceeded:", _line(worst[name], options.scale), flush=True)

    def ranked() -> list[Found]:
        return sorted(worst.values(), key=lambda found: -share(found.cost))

    with tempfile.TemporaryDirectory(prefix="kvstore-costs-") as directory:
        store = Path(directory, "state")
        assert trial.in_child(lambda: trial.fill(store, options.scale)), "could not populate the store"
        for tried in count():
            if tried >= len(names) and time.monotonic() >= until:
                break
            if tried < len(names) or tried % 2:
                name = names[tried] if tried < len(names) else chance.choice(names)
                attempt(name, [chance.getrandbits(16) for _ in range(inputs.GENES)])
            else:
                name, genes, _ = chance.choice(ranked()[: 4 * _WORST])
                attempt(name, [chance.getrandbits(16) if chance.random() < 0.2 else gene for gene in genes])
    print(f"The worst of {tried} inputs. Limits: {limits[0]:g} ms blocking, {limits[1]:g} ms total, {limits[2]} MiB")
    for found in ranked()[:_WORST]:
        print(_line(found, options.scale))
    return int(share(ranked()[0].cost) > 1)


def _line(found: Found, scale: float) -> str:
    given, cost = inputs.make(found.name, found.genes, scale), found.cost
    request = given.requests[0]
    what = repr(request)[:150]
    if found.name in inputs.SYNTAX:
        assert isinstance(request, model.RunCommands)
        commands = [command for block in request.blocks for command in block.commands]
        words = [
            word[:12].decode(errors="replace") + (f"…({len(word)})" if len(word) > 12 else "")
            for word in commands[-1][:9]
        ]
        what = f"{len(commands)} x {' '.join(words)} ({len(commands[-1])} words, {len(request.blocks)} blocks)"
    how = ", restricted key" * given.is_narrow + ", events" * given.events
    figures = f"{cost.hold_ms:6.0f} ms blocking {cost.total_ms:6.0f} ms total {cost.memory_mib:5.0f} MiB"
    return f"{figures}  {len(given.requests)} x {what}{how} -> {cost.answer}"


if __name__ == "__main__":
    sys.exit(main())
