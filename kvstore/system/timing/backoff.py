"""Exponential backoff with jitter: the wait before a retry doubles after each failure, up to a maximum.

Without jitter, clients that failed at the same moment would all retry at the same moment as well.
"""

from __future__ import annotations

# 2**16 times any first wait is above its maximum. More doublings would only make the number too large for a float.
_DOUBLINGS_MAX = 16


def backoff_s(failures: int, first_s: float, max_s: float, chance: float, *, least: float = 0.0) -> float:
    """Return the seconds to wait after `failures` earlier failures.

    The longest wait is `first_s`, doubled for each failure, but at most `max_s`. The result is between `least` times
    the longest wait and all of it. `chance` is a random number in [0, 1) that decides where.
    """
    longest_s = min(max_s, first_s * 2.0 ** min(failures, _DOUBLINGS_MAX))
    return longest_s * (least + (1.0 - least) * chance)
