"""Cost limits for glob patterns that the gateway matches itself, such as those of PSUBSCRIBE.

A match cannot be interrupted. In the worst case, it compares every byte after the first `*` with every byte of the
name.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from kvstore.redis.arguments.patterns import compile_glob
from kvstore.redis.protocol.errors import CommandError

# A pattern of this size takes a few milliseconds to compile.
PATTERN_BYTES_MAX = 1024
# Longer channel names never match a pattern. The keyspace channel of the longest key still fits.
CHANNEL_BYTES_MAX = 4096
# Limits matching to a few tens of milliseconds.
_COMPARISONS_MAX = 8_000_000


def pattern_weight(glob: bytes) -> int:
    """Return the maximum number of comparisons that a pattern makes per byte of a name."""
    return 1 + len(glob.partition(b"*")[2])


def check_patterns(patterns: Sequence[bytes]) -> None:
    if sum(map(len, patterns)) + len(patterns) > PATTERN_BYTES_MAX + 1:
        raise CommandError(f"ERR pattern exceeds the limit of {PATTERN_BYTES_MAX} bytes")


def matching_names(patterns: Sequence[bytes], names: Collection[bytes]) -> set[bytes]:
    """Return the names that match any of the patterns. Raises `CommandError` if matching could take too long."""
    check_patterns(patterns)
    if sum(pattern_weight(glob) - 1 for glob in patterns) * sum(map(len, names)) > _COMPARISONS_MAX:
        raise CommandError("ERR too many names to match against this pattern; shorten the part after its first `*`")
    return {name for glob in patterns for name in filter(compile_glob(glob).fullmatch, names)}
