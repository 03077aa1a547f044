from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import kvstore


@asynccontextmanager
async def embedded_store(directory: str | Path, **options: Any) -> AsyncIterator[kvstore.Client]:
    """Yield a stand-in for a cluster. Even `get` sends a request, which yields, and which a test can intercept."""
    async with kvstore.open_embedded(directory, **options) as store:
        store._submitter.direct_reads = None
        yield store
