"""Observes the test-only migration from outside."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple

import msgspec

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process
from demo.shoppers.accounts import Account
from services.admin.audit.orders.orders import ORDERS
from services.orders.migrations import MIGRATIONS
from services.shared.store.migrations import Position
from services.shared.store.owners import Service
from services.shared.store.personal_data import shop_keys_key
from tests.support.shop.next_release import FIELD


class OrderCounts(NamedTuple):
    converted: int
    unconverted: int

    def __str__(self) -> str:
        return f"{self.converted:,} of {sum(self):,} orders converted"


async def count_orders(store: kvstore.Client) -> OrderCounts:
    has_field = [FIELD in msgspec.json.decode(record.value) async for record in store.scan(prefix=ORDERS)]
    return OrderCounts(has_field.count(True), has_field.count(False))


async def read_position(store: kvstore.Client) -> Position:
    return _decode_position(await store.get(MIGRATIONS.position_key))


def _decode_position(record: kvstore.Record | None) -> Position:
    assert record is not None
    return msgspec.json.decode(record.value, type=Position)


async def wait_for_position(
    store: kvstore.Client, condition: Callable[[Position], bool], within_s: float = PATIENCE_S
) -> Position:
    """Return the order service's position as soon as it meets `condition`. Raises TimeoutError."""
    async with asyncio.timeout(within_s), store.watch(MIGRATIONS.position_key) as changes:
        position = await read_position(store)
        while not condition(position):
            position = _decode_position((await anext(changes)).record)
    return position


async def wait_for_unlocked_accounts(store: kvstore.Client) -> None:
    """Wait until the user service has unlocked the customers' keys. A sign-in may succeed earlier, from its cache."""

    async def are_unlocked() -> bool:
        result = await store.range(shop_keys_key(Service.USERS))
        return not result.is_from_backup(result.records[0])

    await until(are_unlocked, PATIENCE_S, "the customers' keys to be unlocked")


async def wait_for_accounts_notice(admin: Account) -> None:
    """Wait until the order service knows that the accounts were restored too, which supersedes any confirmation."""

    async def has_arrived() -> bool:
        return (await admin.get("/v1/restore"))["accounts"] is not None

    await until(has_arrived, PATIENCE_S, "the user service to report the restore", poll_s=0.5)


async def wait_for_exit(command: Process, within_s: float = PATIENCE_S) -> None:
    """Wait for a command to end. Raises AssertionError unless it succeeds."""

    async def has_exited() -> bool:
        return not command.running

    await until(has_exited, within_s, f"{command.name} to exit")
    assert command.exit_code == 0, command.describe()
