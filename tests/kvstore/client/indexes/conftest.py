from __future__ import annotations

import pytest

from tests.kvstore.client.indexes.ledger import INDEXES, Transfer, day


@pytest.fixture
async def transfers(kv):
    """Ada has the odd keys and Bob the even ones, and a greater key has an earlier date."""
    collection = kv.collection("transfers", Transfer, indexes=INDEXES)
    await collection.put_many({n: Transfer(["bob", "ada"][n % 2], day(20 - n), f"psp-{n}") for n in range(1, 11)})
    await collection.build_indexes()
    return collection
