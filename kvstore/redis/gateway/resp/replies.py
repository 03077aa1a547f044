"""Splitting and suppression of encoded RESP replies."""

from __future__ import annotations

from collections.abc import Iterable


def split(replies: bytes) -> list[bytes]:
    """Split concatenated replies into a list."""
    found, at = [], 0
    while at < len(replies):
        end = _end(replies, at)
        found.append(replies[at:end])
        at = end
    return found


def _end(replies: bytes, at: int) -> int:
    """Return the end offset of the reply that starts at `offset`."""
    left = 1
    while left:
        kind = replies[at : at + 1]
        line_end = replies.index(b"\r\n", at) + 2
        left -= 1
        if kind in b"$=" and replies[at + 1 : at + 2] != b"-":
            line_end += int(replies[at + 1 : line_end - 2]) + 2
        elif kind in b"*~>%":
            count = int(replies[at + 1 : line_end - 2])
            left += max(0, count) * (2 if kind == b"%" else 1)
        at = line_end
    return at


class Unwanted(list[bytes]):
    """An output buffer that discards upcoming replies, for CLIENT REPLY OFF and SKIP."""

    def __init__(self, before: Iterable[bytes], left: int) -> None:
        """Keep the `pending` replies, and discard the next `skip_count` that are appended."""
        super().__init__(before)
        self.left = left

    def append(self, replies: bytes) -> None:
        if self.left:
            found = split(replies) or [b""]  # a reply sent as a push message is empty here, but still counts
            replies = b"".join(found[self.left :])
            self.left = max(0, self.left - len(found))
        if replies:
            super().append(replies)
