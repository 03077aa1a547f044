"""Per-block entry counts for streams, which let XTRIM avoid reading the entries that it removes.

A block is a run of consecutive entries, identified by its first id. The newest block is stored in the key's own record,
so XADD needs no extra write until that block is full. Older blocks are table members that map `m` + first id to an
entry count, which XDEL decrements.

XTRIM never updates a count. A block that starts at or before `IdMapState.low` is ignored, and its entries become part
of the *head*, the entries before the first block. The head's size is the stream's length minus all block counts.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice, zip_longest

from kvstore.redis.storage import stream_ids
from kvstore.redis.storage.decoding import decode_int
from kvstore.redis.storage.stream_ids import HIGHEST, LOWEST
from kvstore.redis.storage.stream_records import Block, Stream

BLOCKS = b"m"
# With a million entries, reading all block counts takes about as long as reading the entries of four blocks.
ENTRIES_MAX = 500
# Large entries make shorter blocks. Even in the worst case of ever smaller entries, a block stays under 16 MiB.
_BYTES_MAX = 2 * 1024 * 1024


def record_addition(stream: Stream, entry_id: bytes, size_bytes: int) -> None:
    """Update the counts for a new entry. The caller must save the stream."""
    state = stream.state
    block = state.block
    if block is not None and block.count < ENTRIES_MAX and block.count * size_bytes < _BYTES_MAX:
        block.count += 1
        return
    state.block = Block(entry_id, 1)
    if block is not None:
        if block.first > state.entries.low:
            stream.table.put(BLOCKS + block.first, b"%d" % block.count)
        _drop_blocks(stream, state.entries.low)


def record_deletion(stream: Stream, entry_id: bytes) -> None:
    """Update the counts for an entry deleted by XDEL. The caller must save the stream."""
    block = stream.state.block
    if block is not None and entry_id >= block.first:
        block.count -= 1
    elif block is not None and (block := next(_full_blocks(stream, entry_id), None)) is not None:
        if block.count > 1:
            stream.table.put(BLOCKS + block.first, b"%d" % (block.count - 1))
        else:
            stream.table.delete(BLOCKS + block.first)


def drop_all(stream: Stream) -> None:
    """Drop all blocks, which moves their entries to the head. The caller must save the stream."""
    if stream.state.block is not None:
        stream.state.block = None
        _drop_blocks(stream, HIGHEST)


def cut(stream: Stream, count: int) -> None:
    """Remove the first `count` entries, which may be arbitrarily many. The caller must save the stream."""
    entries = stream.entries
    entries.cut_first(count, _id_at(stream, count - 1))
    _drop_blocks(stream, entries.state.low)


def count_up_to(stream: Stream, last: bytes) -> int:
    entries = stream.entries
    scan_limit = _direct_scan_limit(stream)
    if (count := sum(1 for _ in islice(entries.scan(last=last), scan_limit))) < scan_limit:
        return count
    block, end, rank = next(item for item in _blocks_newest_first(stream) if item[0].first <= last)
    # The head may be large, so count on both sides of `last` until one side ends.
    below = entries.scan(block.first, last)
    above = entries.scan(last, end)
    for count, (low, high) in enumerate(zip_longest(below, (entry for entry in above if entry[0] != last))):
        if low is None or high is None:
            return rank + (count if low is None else block.count - count)
    return rank + block.count // 2


def _id_at(stream: Stream, index: int) -> bytes:
    if index < _direct_scan_limit(stream):
        return next(islice(stream.entries.scan(), index, None))[0]
    block, end, rank = next(item for item in _blocks_newest_first(stream) if item[2] <= index)
    before = index - rank
    after = rank + block.count - 1 - index
    return next(islice(stream.entries.scan(block.first, end, reverse=after < before), min(before, after), None))[0]


def _direct_scan_limit(stream: Stream) -> int:
    """Return how many entries can be scanned in the time it takes to read all block counts."""
    return stream.entries.state.count // ENTRIES_MAX


def _blocks_newest_first(stream: Stream) -> Iterator[tuple[Block, bytes, int]]:
    """Yield each block with its highest possible id and its starting rank, from the newest block to the head."""
    newest = stream.state.block
    state = stream.entries.state
    end = HIGHEST
    rank = state.count
    if newest is not None and newest.first > state.low:
        for blocks in ([newest], _full_blocks(stream, HIGHEST)):
            for block in blocks:
                rank -= block.count
                yield block, end, rank
                end = stream_ids.predecessor(block.first)
    yield Block(LOWEST, rank), end, 0


def _full_blocks(stream: Stream, last: bytes) -> Iterator[Block]:
    """Yield the blocks in the table that start at or before `last`, newest first."""
    members = stream.table.scan(BLOCKS + stream.entries.state.low + b"\0", BLOCKS + last + b"\0", reverse=True)
    return (Block(name[len(BLOCKS) :], decode_int(count)) for name, count in members)


def _drop_blocks(stream: Stream, last: bytes) -> None:
    """Remove the blocks that start at or before `last`."""
    end = BLOCKS + last + b"\0"
    stream.table.remove(BLOCKS, end, stream.table.count_between(BLOCKS, end))
