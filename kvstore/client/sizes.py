"""Finds out which prefixes take the space of a store, in pages of bounded cost (`state/sizes.py`).

If a page ends inside a group, the rest of this group is put off (round robin), and the search continues behind it. So
one huge group cannot hide the groups after it, and small groups are counted to their end.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Awaitable, Callable

from kvstore.protocol.model import DIGEST_RECORDS_MAX, CountSizes, PrefixSize, SizesPage, prefix_end

# A node counts a million records in a few seconds.
RECORDS_MAX = 1_000_000
# More than a person reads.
_SHOWN_MAX = 100
_OTHERS = b""


async def count_sizes(
    read: Callable[[CountSizes], Awaitable[SizesPage]], prefix: bytes, records_max: int
) -> tuple[PrefixSize, ...]:
    """Return what `Client.sizes` returns."""
    records, size_bytes = Counter[bytes](), Counter[bytes]()
    waiting = deque([(_OTHERS, prefix)])  # each group that is not counted to its end, and its next key

    def largest() -> list[bytes]:
        return [group for group, _ in size_bytes.most_common(_SHOWN_MAX + 1) if group != _OTHERS][:_SHOWN_MAX]

    def merge_others(kept: set[bytes]) -> None:
        for group in records.keys() - kept - {_OTHERS}:
            records[_OTHERS] += records.pop(group)
            size_bytes[_OTHERS] += size_bytes.pop(group)

    while waiting and records_max > 0:
        group, start = waiting.popleft()
        end = prefix_end(prefix + group)
        page = await read(CountSizes(start, end, len(prefix)))
        for found, (count, size) in page.groups.items():
            records[found] += count
            size_bytes[found] += size
        if not page.next_key:
            records_max -= sum(count for count, _ in page.groups.values())
            continue
        records_max -= DIGEST_RECORDS_MAX  # a page with few large records costs as much
        if group == _OTHERS and page.next_group and (behind := prefix_end(prefix + page.next_group)) != end:
            waiting.append((_OTHERS, behind))
        waiting.append((page.next_group or group, page.next_key))
        merge_others({*largest(), *(group for group, _ in waiting)})

    shown, unfinished = largest(), {group for group, _ in waiting}
    merge_others(set(shown))
    return (
        *(PrefixSize(prefix + group, records[group], size_bytes[group], group not in unfinished) for group in shown),
        PrefixSize(prefix, records[_OTHERS], size_bytes[_OTHERS], unfinished <= set(shown)),
    )
