"""Splits a stream of bytes into single replies."""

from __future__ import annotations

from collections.abc import Iterable


def split(replies: bytes) -> list[bytes]:
    """Return the replies that were sent one after the other."""
    found, at = [], 0
    while at < len(replies):
        end = _end(replies, at)
        found.append(replies[at:end])
        at = end
    return found


def _end(replies: bytes, at: int) -> int:
    """Return where the reply that begins at `at` ends."""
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
    """Replies on their way to a client that does not want the next ones: it has sent CLIENT REPLY."""

    def __init__(self, before: Iterable[bytes], left: int) -> None:
        """`before` are replies that the client gets. `left` is the number of those after them that it does not get."""
        super().__init__(before)
        self.left = left

    def append(self, replies: bytes) -> None:
        if self.left:
            found = split(replies) or [b""]  # this one was sent as a message
            replies = b"".join(found[self.left :])
            self.left = max(0, self.left - len(found))
        if replies:
            super().append(replies)
