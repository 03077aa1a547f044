from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import kvstore
from tests.support.patience import PATIENCE_S


@pytest.fixture
async def kv(tmp_path: Path) -> AsyncIterator[kvstore.Client]:
    async with kvstore.open_embedded(tmp_path, timeout_s=PATIENCE_S) as client:
        yield client
