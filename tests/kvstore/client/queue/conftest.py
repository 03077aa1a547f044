from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import kvstore
from tests.support.stores import embedded_store


@pytest.fixture
async def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[kvstore.Client]:
    for module in ("dispatch", "sharing", "upgrade", "worker"):
        monkeypatch.setattr(f"kvstore.client.queue.{module}.RETRY_DELAY_S", 0.01)
    async with embedded_store(tmp_path / "store") as client:
        yield client
