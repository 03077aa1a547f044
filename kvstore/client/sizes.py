"""Measures space usage by prefix, in pages of bounded cost (see `state/sizes.py`).

When a page ends inside a group, the rest of that group is deferred and the scan skips past it. Unfinished groups are
counted round-robin, so one huge group cannot hide those after it, and small groups are counted completely.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Awaitable, Callable

from kvstore.protocol.model import DIGEST_RECORDS_MAX, CountSizes, PrefixSize, SizesPage, prefix_end

# A node counts a million records in a few seconds.
RECORDS_MAX = 1_000_000
# A longer list would be too much to read.
_GROUPS_MAX = 100
_OTHERS = b""


async def count_sizes(
    read: Callable[[CountSizes], Awaitable[SizesPage]], prefix: bytes, records_max: int
) -> tuple[PrefixSize, ...]:
    records = Counter[bytes]()
    size_bytes = Counter[bytes]()
    pending = deque([(_OTHERS, prefix)])  # (unfinished group, next key)

    def largest() -> list[bytes]:
        return [group for group, _ in size_bytes.most_common(_GROUPS_MAX + 1) if group != _OTHERS][:_GROUPS_MAX]

    def merge_others(keep: set[bytes]) -> None:
        for group in records.keys() - keep - {_OTHERS}:
            records[_OTHERS] += records.pop(group)
            size_bytes[_OTHERS] += size_bytes.pop(group)

    while pending and records_max > 0:
        group, start = pending.popleft()
        end = prefix_end(prefix + group)
        page = await read(CountSizes(start, end, len(prefix)))
        for name, (count, size) in page.groups.items():
            records[name] += count
            size_bytes[name] += size
        if not page.next_key:
            records_max -= sum(count for count, _ in page.groups.values())
            continue
        records_max -= DIGEST_RECORDS_MAX  # a page cut short by large records costs as much as a full one
        if group == _OTHERS and page.next_group and (group_end := prefix_end(prefix + page.next_group)) != end:
            pending.append((_OTHERS, group_end))
        pending.append((page.next_group or group, page.next_key))
        merge_others({*largest(), *(group for group, _ in pending)})

    top_groups = largest()
    unfinished = {group for group, _ in pending}
    merge_others(set(top_groups))
    return (
        *(
            PrefixSize(prefix + group, records[group], size_bytes[group], group not in unfinished)
            for group in top_groups
        ),
        PrefixSize(prefix, records[_OTHERS], size_bytes[_OTHERS], unfinished <= set(top_groups)),
    )
