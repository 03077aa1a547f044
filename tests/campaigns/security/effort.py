"""How much `python -m tests.campaigns.security` does. Without it, the same tests do little."""

from __future__ import annotations

import time
from collections.abc import Iterator
from random import Random
from typing import Final

import pytest
from msgspec import Struct


class Effort(Struct, frozen=True, kw_only=True):
    """- `nodes`: how many nodes run, if the attacks are tried against running nodes. Otherwise 0.
    - `seed`: the first case of malformed input has this seed, the next one a seed that is larger by 1.
    - `seconds`: how long a test goes on to make malformed input. With 0, it makes only a few cases.
    """

    nodes: int = 0
    seed: int = 1
    seconds: float = 0.0

    def cases(self, few: int) -> Iterator[tuple[int, Random]]:
        """Yield the seed of each case, and its source of random numbers."""
        ends_s = time.monotonic() + self.seconds
        seed = self.seed
        while seed < self.seed + few or time.monotonic() < ends_s:
            yield seed, Random(seed)
            seed += 1


EFFORT: Final = pytest.StashKey[Effort]()


def effort_of(config: pytest.Config) -> Effort:
    return config.stash.get(EFFORT, Effort())
