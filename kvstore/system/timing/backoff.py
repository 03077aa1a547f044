"""Exponential backoff, with jitter so that clients that failed together do not all retry together."""

from __future__ import annotations

# Enough for any initial delay to reach its maximum. An unbounded exponent would overflow a float.
_DOUBLINGS_MAX = 16


def backoff_s(failures: int, first_s: float, max_s: float, jitter: float, *, min_fraction: float = 0.0) -> float:
    """Return the delay in seconds after `failures` previous failures.

    The ceiling is `first_s`, doubled for each failure and capped at `max_s`. `jitter`, a random number in [0, 1),
    selects a delay between `min_fraction` of the ceiling and the full ceiling.
    """
    ceiling_s = min(max_s, first_s * 2.0 ** min(failures, _DOUBLINGS_MAX))
    return ceiling_s * (min_fraction + (1.0 - min_fraction) * jitter)
