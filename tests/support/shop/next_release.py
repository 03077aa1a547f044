"""`python -m tests.support.shop.next_release ARGS`: `python -m services ARGS` for an imaginary next release.

Its migration adds the field `FIELD` to every order, with the number of units ordered. Once the upgrade is finished,
new orders are placed with that field.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec
from msgspec.structs import replace

import kvstore
from services.__main__ import main
from services.orders.records import orders
from services.shared.store.migrations import Conversion, Migration, Migrations, Release
from services.shared.store.records import encode

FIELD: Final = "unit_count"
VERSION: Final = "99.0.0"


class Order(orders.Order, frozen=True, tag=1):
    unit_count: int | None = None


def _count_units(order: Any) -> Any:
    return replace(order, unit_count=sum(line.quantity for line in order.lines))


def _lacks_count(record: kvstore.Record) -> bool:
    return f'"{FIELD}":'.encode() not in record.value


async def _convert(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    return Conversion([kvstore.Put(record.key, encode(_count_units(orders.decode_order(record.value))))])


def _count_units_of_new_orders(release: Release) -> None:
    from services.orders.checkout.placement import OrderPlacement

    check = OrderPlacement._check

    async def check_and_count(self: OrderPlacement, *arguments: Any, **options: Any) -> Any:
        checked = await check(self, *arguments, **options)
        return replace(checked, order=_count_units(checked.order)) if await release.is_enabled(self._store) else checked

    OrderPlacement._check = check_and_count


def _add_release(migrations: Migrations) -> Release:
    release = Release(migrations.service, len(migrations.steps) + 1, VERSION)
    migrations.steps.append(release)
    return release


def _install() -> None:
    # Replace the record before any other module imports it.
    vars(orders).update(Order=Order, decode_order=msgspec.json.Decoder(Order).decode)

    from services.orders.migrations import MIGRATIONS
    from services.users.migrations import MIGRATIONS as USER_MIGRATIONS

    _add_release(USER_MIGRATIONS)
    release = _add_release(MIGRATIONS)
    MIGRATIONS.steps.append(Migration(release.number + 1, "count units", b"orders/order/", _lacks_count, _convert))
    _count_units_of_new_orders(release)


if __name__ == "__main__":
    _install()
    main(prog_name="python -m services")
