"""Glob patterns for keys and channels, such as `user:*`."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache

from kvstore.redis.storage.view import View

# In the worst case, every byte of a pattern is compared with every byte of a name. Charged through `View.spend`.
_COMPARISONS_PER_STEP = 8192
# Estimated costs. Neither compiling nor matching can be interrupted, so each must fit in `ATOMIC_US_MAX`. This limits a
# pattern to about 6,000 bytes, or fewer if it is matched against a very long name.
_COMPILE_US_PER_BYTE = 8
_COMPARISONS_PER_US = 1024


def build_matcher(view: View, pattern: bytes) -> Callable[[bytes], object]:
    """Return a predicate that matches names against the pattern, and charges the work to the request."""
    view.spend(len(pattern))  # charged even on a cache hit, because caches differ between replicas
    view.work.spend_atomic(len(pattern) * _COMPILE_US_PER_BYTE)
    fullmatch = compile_glob(pattern).fullmatch

    def matches(name: bytes) -> object:
        if steps := len(pattern) * len(name) // _COMPARISONS_PER_STEP:
            view.spend(steps)
        view.work.spend_atomic(1 + len(name) * (len(pattern) + 16) // _COMPARISONS_PER_US)
        return fullmatch(name)

    return matches


@lru_cache(maxsize=1024)  # applications tend to reuse a few patterns
def compile_glob(pattern: bytes) -> re.Pattern[bytes]:
    """Compile a glob pattern to a regular expression for use with `fullmatch`.

    `*` matches any sequence of bytes, `?` a single byte, `[abc]` and `[a-c]` a byte in the class, and `[^a]` a byte
    outside it. `\\` escapes the next byte.
    """
    segments = [b""]  # the pattern, split at each `*`
    pos = 0
    while pos < len(pattern):
        byte = pattern[pos : pos + 1]
        pos += 1
        if byte == b"*":
            segments.append(b"")
        elif byte == b"?":
            segments[-1] += b"."
        elif byte == b"[":
            part, pos = _translate_class(pattern, pos)
            segments[-1] += part
        else:
            if byte == b"\\" and pos < len(pattern):
                byte = pattern[pos : pos + 1]
                pos += 1
            segments[-1] += re.escape(byte)
    regex, *rest = segments
    if rest:
        # The earliest match of an inner segment is always good enough, so atomic groups can be used to prevent
        # catastrophic backtracking.
        middle = b"".join(b"(?>.*?%b)" % segment for segment in rest[:-1] if segment)
        regex += middle + b".*" + rest[-1]
    return re.compile(regex, re.DOTALL)


def literal_prefix(pattern: bytes) -> bytes:
    match = re.match(rb"[^*?\[\\]*", pattern)
    return match[0] if match else b""


def _translate_class(pattern: bytes, pos: int) -> tuple[bytes, int]:
    """Translate the character class whose contents start at `pos`. Return its regex and the position after it."""
    negated = pattern[pos : pos + 1] == b"^"
    pos += negated
    ranges = b""
    while pos < len(pattern) and pattern[pos : pos + 1] != b"]":
        if pattern[pos : pos + 1] == b"\\" and pos + 1 < len(pattern):
            pos += 1
            low = high = pattern[pos]
        elif pattern[pos + 1 : pos + 2] == b"-" and pos + 2 < len(pattern):
            low, high = sorted((pattern[pos], pattern[pos + 2]))
            pos += 2
        else:
            low = high = pattern[pos]
        ranges += b"\\x%02x-\\x%02x" % (low, high)
        pos += 1
    if not ranges:
        return (b"." if negated else b"(?!.)."), pos + 1
    return b"[%b%b]" % (b"^" if negated else b"", ranges), pos + 1
