"""`python -m tests.support.shop.next_release ARGS`: `python -m services ARGS` for an imaginary next release.

Its migration adds the field `FIELD` to every order, with the number of units ordered.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec
from msgspec.structs import replace

from services.__main__ import main
from services.orders.records import orders
from services.shared.store.migrations import Migrations, Release

FIELD: Final = "unit_count"
VERSION: Final = "99.0.0"


class Order(orders.Order, frozen=True, tag=1):
    unit_count: int | None = None


def count_units(order: Any) -> Any:
    if order.unit_count is not None:
        return order
    return replace(order, unit_count=sum(line.quantity for line in order.lines))


def _add_release(migrations: Migrations) -> Release:
    release = Release(migrations.service, len(migrations.steps) + 1, VERSION)
    migrations.steps.append(release)
    return release


def _install() -> None:
    # Replace the record before any other module imports it.
    vars(orders).update(Order=Order, decode_order=msgspec.json.Decoder(Order).decode)

    from services.orders.migrations import MIGRATIONS
    from services.orders.records.software_releases import ORDER_MIGRATIONS, OrderMigration
    from services.users.migrations import MIGRATIONS as USER_MIGRATIONS

    _add_release(USER_MIGRATIONS)
    release = _add_release(MIGRATIONS)
    migration = OrderMigration(release.number + 1, "count each order's units", release, count_units)
    ORDER_MIGRATIONS.append(migration)
    MIGRATIONS.steps.append(migration.as_step())


if __name__ == "__main__":
    _install()
    main(prog_name="python -m services")
