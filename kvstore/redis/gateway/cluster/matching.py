"""Bounds the work for the patterns that the gateway matches itself, such as those of PSUBSCRIBE.

A match cannot be interrupted. At worst, it compares each byte after the first `*` with each byte of the name.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from kvstore.redis.arguments.patterns import pattern
from kvstore.redis.protocol.errors import CommandError

# To compile this takes some milliseconds.
PATTERN_BYTES_MAX = 1024
# Patterns are not tried on a longer channel. This has room for the event of the longest key.
CHANNEL_BYTES_MAX = 4096
# Some tens of milliseconds.
_COMPARISONS_MAX = 8_000_000


def weight_of(text: bytes) -> int:
    """Return how often a pattern may look at each byte of a name."""
    return 1 + len(text.partition(b"*")[2])


def check_patterns(patterns: Sequence[bytes]) -> None:
    """Raise `CommandError` if the patterns are too long together."""
    if sum(map(len, patterns)) + len(patterns) > PATTERN_BYTES_MAX + 1:
        raise CommandError(f"ERR a pattern may have at most {PATTERN_BYTES_MAX} bytes")


def fitting(patterns: Sequence[bytes], names: Collection[bytes]) -> set[bytes]:
    """Return the names that fit one of the patterns. Raises `CommandError` if that could take too long."""
    check_patterns(patterns)
    if sum(weight_of(text) - 1 for text in patterns) * sum(map(len, names)) > _COMPARISONS_MAX:
        raise CommandError("ERR there are too many names for this pattern; write less after its first `*`")
    return {name for text in patterns for name in filter(pattern(text).fullmatch, names)}
