"""Replaces the orders cluster with an older backup while the services are running.

After the backup, a parcel is shipped, a guest erases their contact details, and new orders are paid. The restore loses
all three. The shop must then hold all shipments, list exactly the lost payments, and erase the contact details again.
An admin records the parcel, refunds the payments at the provider, and confirms the restore.

This runs after the shoppers have read back their orders, because a restore discards acknowledged writes.
"""

from __future__ import annotations

import shutil
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final

from bench.rig.cluster import run_command, until
from bench.rig.shop import (
    Shop,
    node_names,
)
from demo.shoppers.accounts import ADDRESS, VALID_CARD, Account, Guest
from demo.shoppers.client import Refused
from demo.shoppers.simulation import Simulation
from services.shared.store.owners import Service
from tests.campaigns.chaos_shop.provider import ProviderControl
from tests.campaigns.runner import Violation, checking

_LOST_ORDER_COUNT: Final = 3
_TIMEOUT_S: Final = 120.0  # the workers must first notice that their leases are gone
_ORDER_PATH: Final = "/v1/orders/{}"


async def restore_orders(shop: Shop, simulation: Simulation, provider: ProviderControl, file: Path) -> dict[str, int]:
    """Run the restore, and return its scenario counts. Raises `Violation`."""
    admin = simulation.staff_account
    customer = simulation.accounts[0]
    sku = simulation.skus[0]
    guest = Guest(customer, Random(file.name))
    await admin.add_stock(sku, _LOST_ORDER_COUNT + 2)
    shipped_id = await _place_paid_order(guest, sku)
    unshipped_id = await _place_paid_order(customer, sku)
    await _run_kvstore("backup", str(file), "--endpoints", shop.clusters[Service.ORDERS].endpoints)

    await admin.command(_ORDER_PATH + "/shipments", shipped_id, body={})
    await admin.command(_ORDER_PATH + "/shipments/1/deliver", shipped_id)
    await guest.command(_ORDER_PATH + "/erase-contact", shipped_id)
    lost_ids = {await _place_paid_order(customer, sku) for _ in range(_LOST_ORDER_COUNT)}

    await restore_cluster(shop, file)

    with suppress(Refused):
        await admin.command(_ORDER_PATH + "/shipments", unshipped_id, body={}, allowed=("order_held",))
        raise Violation("an order was shipped before the restore was confirmed", str(unshipped_id))

    async def is_erased() -> bool:
        return (await admin.get(_ORDER_PATH + "/details", shipped_id))["contact"] is None

    with checking("the shop did not catch up after the restore"):
        unknown_payments = await refund_lost_payments(admin, provider)
        await until(is_erased, _TIMEOUT_S, "the guest to be erased again", poll_s=0.5)
    if {payment["order_id"] for payment in unknown_payments} != lost_ids:
        raise Violation(
            "the unknown payments do not match the lost orders", f"got {unknown_payments}, expected {lost_ids}"
        )
    await admin.command(_ORDER_PATH + "/shipments", shipped_id, body={"has_left": True})
    await confirm_restore(admin)
    await admin.command(_ORDER_PATH + "/shipments", unshipped_id, body={})
    return {
        "an older backup is restored, and an admin confirms it": 1,
        "a payment lost in the restore is listed and refunded": len(unknown_payments),
    }


async def restore_cluster(shop: Shop, file: Path) -> None:
    """Replace the order service's cluster with a backup, and wait for a leader. Raises `Violation`."""
    cluster = shop.clusters[Service.ORDERS]
    shop.kill(*node_names(Service.ORDERS))
    for name, node in cluster.nodes.items():
        shutil.rmtree(node.data_dir)
        await _run_kvstore(
            "restore", str(file), "--name", name, "--data-dir", str(node.data_dir), "--peers", cluster.peers
        )
        cluster.initialised.add(name)
    with checking("the restored cluster did not start"):
        await shop.start(*node_names(Service.ORDERS))


async def refund_lost_payments(admin: Account, provider: ProviderControl) -> list[Any]:
    """Wait until the shop has listed the payments that it does not know, refund them, and return them."""

    async def is_listed() -> bool:
        return bool((await admin.get("/v1/restore"))["are_payments_listed"])

    await until(is_listed, _TIMEOUT_S, "the unknown payments to be listed", poll_s=0.5)
    page = await admin.get("/v1/unknown-payments")
    payments = list(page["data"])
    while page["has_more"]:
        page = await admin.get("/v1/unknown-payments?starting_after={}", page["next_cursor"])
        payments += page["data"]
    for payment in payments:
        await provider.refund_directly(payment["charge"])
    return payments


async def confirm_restore(admin: Account) -> None:
    await admin.command("/v1/restore/confirm", body={"noticed_at": (await admin.get("/v1/restore"))["noticed_at"]})


async def _place_paid_order(buyer: Account, sku: str) -> int:
    order = await buyer.place_order({sku: 1}, ship_to=ADDRESS, payment=VALID_CARD)
    with checking("orders are not confirmed"):
        await until(partial(buyer.is_paid, order["id"]), _TIMEOUT_S, "the order to be paid", poll_s=0.1)
    return int(order["id"])


async def _run_kvstore(*arguments: str) -> None:
    code, _, error = await run_command(*arguments)
    if code:
        raise Violation(f"kvstore {arguments[0]} failed", error)
