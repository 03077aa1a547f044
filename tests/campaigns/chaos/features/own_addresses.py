"""Writes through each node's own address, and checks that the cluster holds every write that was acknowledged.

Each write uses a new client, because a client that has found the leader would bypass a node that wrongly believes that
it leads. Each has its own key, so that a later write cannot hide its loss.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Mapping
from contextlib import suppress

import kvstore
from kvstore import Client, OutcomeUnknown, Unavailable
from tests.campaigns.chaos.features.base import Feature, FeatureContext
from tests.campaigns.runner import Violation
from tests.cluster.histories import Floor, Ledger

# Short, because the writes through the other nodes wait for a node that does not respond.
_WRITE_TIMEOUT_S = 2.0


class OwnAddresses(Feature):
    events = ("check the writes",)
    pause_s = 2.0

    def __init__(self, context: FeatureContext, addresses: Callable[[], Mapping[str, str]]) -> None:
        """`addresses` returns the client address of each running node, by name."""
        super().__init__(context)
        self._addresses = addresses
        self._numbers = itertools.count(1)

    async def start(self) -> None:
        self.ledger = Ledger()
        self._prefix = b"own-address/%d/" % next(self._numbers)

    async def step(self) -> None:
        await asyncio.gather(*itertools.starmap(self._write, self._addresses().items()))

    async def _write(self, name: str, address: str) -> None:
        key = b"%s%s/%d" % (self._prefix, name.encode(), next(self._numbers))
        self.ledger.try_put(key, key)
        with suppress(OutcomeUnknown, Unavailable):
            async with kvstore.connect(address, timeout_s=_WRITE_TIMEOUT_S) as kv:
                await kv.put(key, key)
                self.ledger.put(key, key)
                self.context.counts["writes through a node's own address"] += 1

    async def check_writes(self) -> None:
        await self.check_survival(self.kv, self.ledger.floor())

    async def finish(self) -> None:
        await self.check_writes()

    async def check_survival(self, kv: Client, floor: Floor) -> None:
        """Raise `Violation` unless the store holds every write that was acknowledged when `floor` was taken."""
        records = {record.key: record.value async for record in kv.scan(prefix=self._prefix)}
        if errors := self.ledger.find_violations(records, floor):
            message = f"{len(errors)} inconsistencies in {len(floor.puts)} writes:\n" + "\n".join(errors[:20])
            raise Violation("writes through a node's own address survive", message)
