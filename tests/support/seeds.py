"""Fixed seeds, so that a test makes the same random choices in every run. `test-long` explores new ones instead.

Only the test process's `random.Random` generators are seeded. Secrets, session ids and ports stay unpredictable.
"""

from __future__ import annotations

import os
import random
from typing import Any

import pytest

from services.shared.store import ids

_seed = random.Random.seed


def seed_generators(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Derive the seeds of the global generators, and of every new generator without a seed of its own, from `name`."""
    seeds = random.Random(name)
    pid = os.getpid()

    def seed(generator: random.Random, value: Any = None, version: int = 2) -> None:
        if value is None and os.getpid() == pid:  # forked children must differ from each other
            value = seeds.getrandbits(64)
        _seed(generator, value, version)

    monkeypatch.setattr(random.Random, "seed", seed)
    random.seed(name)
    ids.random_bits.__self__.seed()  # type: ignore[attr-defined]
