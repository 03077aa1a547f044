"""The software releases, which gate new writes, and the migrations of orders that run while the shop sells.

They are separate from `services/orders/migrations/`, because that package imports the code that needs them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec import Struct

import kvstore
from services.orders.records.orders import Order, decode_order
from services.shared.store.migrations import Conversion, Migration, Release
from services.shared.store.owners import Service
from services.shared.store.records import encode


class OrderMigration(Struct, frozen=True):
    """Converts every order once `release` is enabled: when it is placed, before it changes, and in the background.

    `convert` must leave a converted order unchanged. It must not change a field that an index or a counter depends on,
    because only the order's own record is written.
    """

    number: int
    name: str
    release: Release
    convert: Callable[[Order], Order]

    def as_step(self) -> Migration:
        assert self.number > self.release.number
        return Migration(self.number, self.name, b"orders/order/", lambda _: True, self._convert_record)

    async def _convert_record(self, store: kvstore.Client, record: kvstore.Record) -> Conversion:
        order = decode_order(record.value)
        converted = self.convert(order)
        return Conversion([] if converted == order else [kvstore.Put(record.key, encode(converted))])


RELEASE_4_0: Final = Release(Service.ORDERS, 21, "4.0.0")  # only a step: it gates no writes
RELEASE_5_0: Final = Release(Service.ORDERS, 25, "5.0.0")

ORDER_MIGRATIONS: Final[list[OrderMigration]] = []


async def upgrade_order(store: kvstore.Client, order: Order) -> Order:
    """Return an order in the newest format that may be written. Raises `KvError`."""
    for migration in ORDER_MIGRATIONS:
        if await migration.release.is_enabled(store):
            order = migration.convert(order)
    return order
