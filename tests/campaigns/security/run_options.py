"""Settings with which the security campaign scales up tests that otherwise run briefly."""

from __future__ import annotations

import time
from collections.abc import Iterator
from random import Random
from typing import Final

import pytest
from msgspec import Struct


class RunOptions(Struct, frozen=True, kw_only=True):
    """How thoroughly to run the attacks.

    - `nodes`: the size of the live cluster, or 0 outside the campaign.
    - `seed`: the seed of the first fuzz case. Later cases count up from it.
    - `seconds`: how long each fuzz test runs. With 0, it runs only its minimum number of cases.
    """

    nodes: int = 0
    seed: int = 1
    seconds: float = 0.0

    def cases(self, minimum: int) -> Iterator[tuple[int, Random]]:
        """Yield a seed and a random generator for at least `minimum` cases, and for more until the time is up."""
        deadline = time.monotonic() + self.seconds
        seed = self.seed
        while seed < self.seed + minimum or time.monotonic() < deadline:
            yield seed, Random(seed)
            seed += 1


RUN_OPTIONS: Final = pytest.StashKey[RunOptions]()


def get_run_options(config: pytest.Config) -> RunOptions:
    return config.stash.get(RUN_OPTIONS, RunOptions())
