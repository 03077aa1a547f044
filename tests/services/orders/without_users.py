"""A `shop` fixture without the user service. Import it to override the one in `conftest.py`."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

import kvstore
from tests.support.shop.shop import Shop


@pytest.fixture
async def shop(store: kvstore.Client) -> AsyncIterator[Shop]:
    async with Shop(store, with_users=False) as shop:
        yield shop
