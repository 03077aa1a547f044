"""Patterns of keys and channels, such as `user:*`."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache

from kvstore.redis.storage.view import View

# At worst, each byte of a pattern is compared with each byte of a name. This is one step of work (`View.spend`).
_COMPARISONS_PER_STEP = 8192
# Neither compiling nor matching can pause. So a pattern has at most about 6,000 bytes, and fewer for a very long name.
_COMPILED_US, _COMPARISONS_PER_US = 8, 1024


def matcher(view: View, text: bytes) -> Callable[[bytes], object]:
    """Return a function that tells whether a name fits the pattern. The work counts in the budget of the request."""
    view.spend(len(text))  # even if the pattern is cached, because another replica may not have it
    view.work.spend_atomic(len(text) * _COMPILED_US)
    fullmatch = pattern(text).fullmatch

    def fits(name: bytes) -> object:
        if steps := len(text) * len(name) // _COMPARISONS_PER_STEP:
            view.spend(steps)
        view.work.spend_atomic(1 + len(name) * (len(text) + 16) // _COMPARISONS_PER_US)
        return fullmatch(name)

    return fits


@lru_cache(maxsize=1024)  # programs use a few patterns again and again
def pattern(text: bytes) -> re.Pattern[bytes]:
    """Return a regular expression whose `fullmatch` tells whether a name fits the pattern.

    `*` stands for any bytes, `?` for one, `[abc]` and `[a-c]` for one of these, and `[^a]` for any other one. `\\`
    takes the next byte as it is.
    """
    segments = [b""]  # between the stars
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
        # A segment in the middle may match where it fits first. The atomic group then tries no other place, so no
        # pattern takes long.
        middle = b"".join(b"(?>.*?%b)" % segment for segment in others[:-1] if segment)
        first += middle + b".*" + others[-1]
    return re.compile(first, re.DOTALL)


def literal_start(text: bytes) -> bytes:
    """Return the beginning that all names have which fit the pattern."""
    found = re.match(rb"[^*?\[\\]*", text)
    return found[0] if found else b""


def _one_of(text: bytes, at: int) -> tuple[bytes, int]:
    """Return the regular expression of a class of bytes, and the place after it. `at` is the place after its `[`."""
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
