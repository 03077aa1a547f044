"""Glob patterns for keys and channels, such as `user:*`."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache

from kvstore.redis.storage.view import View

# In the worst case, every byte of a pattern is compared with every byte of a name. See `View.spend` for steps.
_COMPARISONS_PER_STEP = 8192
# Compiling and matching cannot yield, which limits a pattern to about 6,000 bytes, or fewer for a very long name.
_COMPILED_US, _COMPARISONS_PER_US = 8, 1024


def matcher(view: View, text: bytes) -> Callable[[bytes], object]:
    """Return a predicate that matches names against the pattern, and charges the work to the request."""
    view.spend(len(text))  # charged even on a cache hit, because caches differ between replicas
    view.work.spend_atomic(len(text) * _COMPILED_US)
    fullmatch = pattern(text).fullmatch

    def fits(name: bytes) -> object:
        if steps := len(text) * len(name) // _COMPARISONS_PER_STEP:
            view.spend(steps)
        view.work.spend_atomic(1 + len(name) * (len(text) + 16) // _COMPARISONS_PER_US)
        return fullmatch(name)

    return fits


@lru_cache(maxsize=1024)  # applications tend to reuse a few patterns
def pattern(text: bytes) -> re.Pattern[bytes]:
    """Compile a glob pattern to a regular expression for use with `fullmatch`.

    `*` matches any sequence of bytes, `?` a single byte, `[abc]` and `[a-c]` a byte in the class, and `[^a]` a byte
    outside it. `\\` escapes the next byte.
    """
    segments = [b""]  # the pattern, split at each `*`
    at = 0
    while at < len(text):
        byte = text[at : at + 1]
        at += 1
        if byte == b"*":
            segments.append(b"")
        elif byte == b"?":
            segments[-1] += b"."
        elif byte == b"[":
            part, at = _one_of(text, at)
            segments[-1] += part
        else:
            if byte == b"\\" and at < len(text):
                byte = text[at : at + 1]
                at += 1
            segments[-1] += re.escape(byte)
    first, *others = segments
    if others:
        # The earliest match of an inner segment is always good enough, so atomic groups can be used to prevent
        # catastrophic backtracking.
        middle = b"".join(b"(?>.*?%b)" % segment for segment in others[:-1] if segment)
        first += middle + b".*" + others[-1]
    return re.compile(first, re.DOTALL)


def literal_start(text: bytes) -> bytes:
    """Return the part of the pattern before its first special character."""
    found = re.match(rb"[^*?\[\\]*", text)
    return found[0] if found else b""


def _one_of(text: bytes, at: int) -> tuple[bytes, int]:
    """Translate the character class whose contents start at `pos`. Return its regex and the position after it."""
    negated = text[at : at + 1] == b"^"
    at += negated
    members = b""
    while at < len(text) and text[at : at + 1] != b"]":
        if text[at : at + 1] == b"\\" and at + 1 < len(text):
            at += 1
            low = high = text[at]
        elif text[at + 1 : at + 2] == b"-" and at + 2 < len(text):
            low, high = sorted((text[at], text[at + 2]))
            at += 2
        else:
            low = high = text[at]
        members += b"\\x%02x-\\x%02x" % (low, high)
        at += 1
    if not members:
        return (b"." if negated else b"(?!.)."), at + 1
    return b"[%b%b]" % (b"^" if negated else b"", members), at + 1
