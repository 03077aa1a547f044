"""Counts a page of records, grouped by the next part of their keys. `client/sizes.py` combines the pages."""

from __future__ import annotations

from kvstore.protocol import model
from kvstore.protocol.keys import part_end
from kvstore.state.budget import BYTES_PER_US
from kvstore.state.indexes.reads import scan_records
from kvstore.state.mvcc import Overlay
from kvstore.state.storage.layout import HEADER_BYTES
from kvstore.work import pace

# These limits ensure that a page fits in one result.
_GROUPS_MAX = 2_000
_GROUP_BYTES_MAX = 256


def count_page(view: Overlay, request: model.CountSizes) -> model.SizesPage:
    """Count records from `request.start`, up to the size limits of a digest page. May pause."""
    offset = request.prefix_bytes
    groups: dict[bytes, list[int]] = {}
    read_bytes = 0
    for record_count, (key, packed) in enumerate(scan_records(view, request.start, request.end)):
        end = part_end(key[: offset + _GROUP_BYTES_MAX], offset)
        group = key[offset:end] if end is not None and end < len(key) else b""
        if (
            record_count >= model.DIGEST_RECORDS_MAX
            or read_bytes >= model.DIGEST_BYTES_MAX
            or len(groups) >= _GROUPS_MAX
        ):
            return model.SizesPage(groups, key, group)
        size_bytes = len(key) + len(packed) - HEADER_BYTES
        counts = groups.setdefault(group, [0, 0])
        counts[0] += 1
        counts[1] += size_bytes
        read_bytes += size_bytes
        pace(3 + size_bytes // BYTES_PER_US)
    return model.SizesPage(groups)
