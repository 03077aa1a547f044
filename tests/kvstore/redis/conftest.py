"""Fixtures shared by the Redis tests."""

from __future__ import annotations

import pytest

from kvstore.redis.commands import sorted_sets
from kvstore.redis.commands.streams import stream_groups
from kvstore.redis.internal import expiry
from kvstore.redis.storage import counts, cuts, elements, stream_blocks, table


@pytest.fixture
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the limits so that all tables are large, most ranges are deleted lazily, and sweeps take many steps."""
    for module, name, value in (
        (table, "SMALL_MEMBERS_MAX", 0),
        (table, "EAGER_DELETE_MAX", 1),
        (table, "_EAGER_DELETE_FACTOR_MAX", 2),
        (elements, "SAFE_DELETE_COUNT", 1),
        (elements, "UNINDEXED_LENGTH_MAX", 12),
        (sorted_sets, "SAFE_DELETE_COUNT", 1),
        (cuts, "PARTS_SOFT_MAX", 2),
        (counts, "BUCKET_SIZE", 2),
        (expiry, "_SWEEP_BATCH_MAX", 2),
        (expiry, "_RANGES_MAX", 2),
        (stream_blocks, "ENTRIES_MAX", 3),
        (stream_groups, "_ORPHANS_MAX", 2),
    ):
        monkeypatch.setattr(module, name, value)
