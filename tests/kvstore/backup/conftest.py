"""Fixtures for a store that is backed up continuously."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore.backup import follow as backup_follower
from kvstore.server.reads import backup_followers
from kvstore.system.files import disk
from tests.kvstore.backup.sites import Site


@pytest.fixture
def quick_followers(monkeypatch: pytest.MonkeyPatch) -> None:
    # Use a long timeout, because these followers exit before they could retry a report.
    monkeypatch.setattr(backup_follower, "_REPORT_TIMEOUT_S", PATIENCE_S)
    for name in ("sync", "sync_data"):
        monkeypatch.setattr(disk, name, lambda fd: None)  # for speed
    monkeypatch.setattr(backup_followers, "FOLLOWER_TTL_S", 0)  # keeps compaction from waiting for followers


@pytest.fixture
async def site(tmp_path: Path, quick_followers: None) -> AsyncIterator[Site]:
    async with kvstore.open_embedded(tmp_path / "store", timeout_s=PATIENCE_S) as kv:
        await kv.put(b"first", b"1")
        yield Site(kv, tmp_path)
