"""Splitting and suppression of encoded RESP replies."""

from __future__ import annotations

from collections.abc import Iterable


def split(replies: bytes) -> list[bytes]:
    """Split concatenated replies into a list."""
    parts = []
    offset = 0
    while offset < len(replies):
        end = _find_end(replies, offset)
        parts.append(replies[offset:end])
        offset = end
    return parts


def _find_end(replies: bytes, offset: int) -> int:
    remaining = 1
    while remaining:
        kind = replies[offset : offset + 1]
        line_end = replies.index(b"\r\n", offset) + 2
        remaining -= 1
        if kind in b"$=" and replies[offset + 1 : offset + 2] != b"-":
            line_end += int(replies[offset + 1 : line_end - 2]) + 2
        elif kind in b"*~>%":
            count = int(replies[offset + 1 : line_end - 2])
            remaining += max(0, count) * (2 if kind == b"%" else 1)
        offset = line_end
    return offset


class MutedBuffer(list[bytes]):
    """An output buffer that discards upcoming replies, for CLIENT REPLY OFF and SKIP."""

    def __init__(self, pending: Iterable[bytes], skip_count: int) -> None:
        """Keep the `pending` replies, and discard the next `skip_count` that are appended."""
        super().__init__(pending)
        self.skip_count = skip_count

    def append(self, replies: bytes) -> None:
        if self.skip_count:
            parts = split(replies) or [b""]  # a reply sent as a push message is empty here, but still counts
            replies = b"".join(parts[self.skip_count :])
            self.skip_count = max(0, self.skip_count - len(parts))
        if replies:
            super().append(replies)
