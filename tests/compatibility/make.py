"""Create the current version's archive: `python -m tests.compatibility.make`. See CONTRIBUTING.md."""

from __future__ import annotations

import os
import secrets
import tempfile
import time
from contextlib import chdir
from datetime import UTC, datetime
from functools import partial
from hashlib import sha256
from pathlib import Path
from random import Random
from typing import Any, Final
from unittest.mock import AsyncMock, patch
from uuid import UUID

import click
import pyotp
import time_machine
import uvloop

import kvstore
from bench.rig.cluster import until
from bench.rig.environment import ROOT, working_directory
from bench.rig.patience import PATIENCE_S
from demo.seed.prices import COUPONS, TABLES
from services.admin.audit.run import audit
from services.contracts.catalogue.products import quote_segment
from services.orders.api.queue import COUNTERS_KEY
from services.orders.invoices.issuing import issue_all
from services.orders.lost_period.copying import copy_lost_period
from services.orders.order.contacts import replace_link_key
from services.orders.order.order_store import OrderStore
from services.orders.payments.reconciliation_rounds import ensure_reconciliation_jobs
from services.orders.privacy.erasure import FORGET_CUSTOMER_JOB
from services.orders.providers.provider import ProviderUnknown
from services.orders.records.backups import BACKUP_KEY, StoredBackup
from services.orders.records.limited_releases import MAILBOXES
from services.orders.records.orders import UNREPORTED_ERASURES
from services.orders.records.withdrawals import DECLARATIONS
from services.orders.rules.contact_rules import flag_rejected_email
from services.orders.staff.index import OrderIndex
from services.shared.auth.tokens import Role
from services.shared.queue.counters import Counters
from services.shared.queue.messages import QueueReport
from services.shared.store.alarms import QUOTA_NEARLY_USED
from services.shared.store.ids import now_ms
from services.shared.store.master_keys import MASTER_KEY
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.shared.work import jobs
from services.users.orders_service import store_alarm_event
from services.users.service import create_staff
from tests.compatibility.archive import RELEASES, Manifest, pack
from tests.compatibility.typed_records import write_typed_records
from tests.kvstore.backup.encryption_keys import generate_key as new_write_key
from tests.kvstore.backup.sites import Site
from tests.services.restoring import restored_shop
from tests.support.fakes.gateway import InProcessGateway
from tests.support.shop.busy_shop import run_scenarios
from tests.support.shop.job_runs import create_job_run, decode_job
from tests.support.shop.limited_releases import release_shoe
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.programs import service_clients
from tests.support.shop.psp import API_KEY
from tests.support.shop.shop import PASSWORD, Outbox, Person, sync_erased_list
from tests.support.stores import embedded_store

# The data is backdated, so that tests behave the same however old the archive gets.
_ARCHIVE_DATE: Final = datetime(2025, 2, 1, tzinfo=UTC)
_IMAGE: Final = (ROOT / "docs" / "cup.webp").read_bytes()
_SHIRT_SKUS: Final = ("SHIRT S/blue", "衬衫 M")
_COUNTED_SKUS: Final = ("cup", "pot", "leaflet", "bowl", "tea", "mug", _SHIRT_SKUS[0], "S")
_UPLOAD_PATHS: Final = ("/v1/shop/logo", "/v1/shop/banner", "/v1/shop/guarantee-notices/de")
# The second UUID contains bytes that must be escaped in a key.
_DEVICES: Final = {UUID("f81d4fae-7dec-11d0-a765-00a0c91e6bf6"): "till", UUID(int=0x0001_00FF): "scanner"}
# Maps each write to a read that verifies it. The only expiry is over a thousand years away.
_REDIS_COMMANDS: Final = {
    "SET text hello PXAT 40000000000000": "PEXPIRETIME text",
    "APPEND text !": "GET text",
    "HSET hash name Ada": "HGETALL hash",
    "RPUSH list a b c": "LRANGE list 0 -1",
    "SADD set a": "SMEMBERS set",
    "ZADD sorted 2 b 1 a": "ZRANGE sorted 0 -1 WITHSCORES",
    "XADD stream 1-1 field value": "XRANGE stream - +",
}


@click.command()
@click.option("--replace", is_flag=True, help="Overwrite an existing archive. Never use this after the release.")
def main(replace: bool) -> None:
    """Populate a new shop, and archive its data directory and a backup in tests/compatibility/releases."""
    archive = RELEASES / f"{kvstore.__version__}.zip"
    if archive.exists() and not replace:
        raise click.ClickException(f"{archive} already exists. If this version is unreleased, pass --replace")
    keys = {name: secrets.token_urlsafe(32) for name in MASTER_KEY.values()}
    os.environ.update(keys)
    with tempfile.TemporaryDirectory() as directory, chdir(working_directory()), time_machine.travel(_ARCHIVE_DATE):
        pack(Path(directory), uvloop.run(_populate(Path(directory), keys)), archive)
    click.echo(f"Wrote {archive.relative_to(ROOT)} ({archive.stat().st_size:,} bytes)")


async def _populate(directory: Path, keys: dict[str, str]) -> Manifest:
    await _write_signed_backups(directory)
    async with (
        embedded_store(directory / "store") as store,
        service_clients(store),
        PaidShop(store, directory, with_users=True, all_methods=True, with_credit=True, mailer=Outbox()) as paid_shop,
    ):
        await ensure_reconciliation_jobs(store)
        await create_staff(store, "owner@example.com", PASSWORD, "Owner", 0, Role.ADMIN, replace=False)
        paid_shop.staff, paid_shop.buyer = (
            await paid_shop.shop.sign_in("owner@example.com"),
            await paid_shop.shop.register(),
        )
        orders = await run_scenarios(paid_shop)
        paths = await _configure_shop(paid_shop) + await _add_tea(paid_shop)
        orders |= await _add_orders(paid_shop) | await _add_tea_orders(paid_shop) | await _add_grants(paid_shop)
        orders["withdrawn"] = await _add_withdrawals(paid_shop, orders["unreserved"])
        orders["disputed"] = await _add_disputed_order(paid_shop)
        special_orders = (
            await _add_handed_over_order(paid_shop)
            | await _add_exported_order(paid_shop)
            | await _add_replaced_order(paid_shop)
            | await _add_orders_awaiting_stock(paid_shop)
            | await _add_limited_release(paid_shop)
            | await _add_undelivered_order(paid_shop)
        )
        await _correct_email(paid_shop, orders["guest"])
        erased_email, orders["erased"] = await _add_erased_customer(paid_shop)
        factors = await _add_staff_with_totp(paid_shop)
        key = await paid_shop.post_ok(paid_shop.staff, "/v1/api-keys", {"name": "Warehouse", "scopes": ["orders:read"]})
        paths += await _add_store_alarm(paid_shop)
        await _add_served_queue(store)
        await replace_link_key(store)
        paths += await _add_announced_release(paid_shop)
        paths += await _add_catalogue_history(paid_shop)
        await write_typed_records(store)
        await store.put(BACKUP_KEY, encode(StoredBackup(has_failed=True, has_check_failed=True)))
        stuck_order = await paid_shop.place_paid_order({"cup": 1})
        await paid_shop.stop_workers()
        special_orders |= await _record_refund_outcome(paid_shop, stuck_order["id"])
        orders |= special_orders
        await paid_shop.post_ok(
            paid_shop.staff, f"/v1/orders/{orders['express']}/refunds", {"shipping": 1290, "reason": "late"}
        )
        await issue_all(store)
        paths += await _add_lost_order(store)
        assert await OrderIndex(store).catch_up()
        await sync_erased_list(store, directory / "erased-accounts")
        for name in (
            "returned",
            "cancelled",
            "guest",
            "to ship",
            "disputed",
            "pickup",
            "grants",
            "withdrawn",
            *special_orders,
        ):
            order = f"/v1/orders/{orders[name]}"
            paths += [f"{order}/{part}" for part in ("ship-to", "contact", "shipments", "returns", "refunds", "notes")]
            paths += [
                f"{order}/documents/{document['number']}"
                for document in await paid_shop.get(f"{order}/documents", paid_shop.staff)
            ]
        paths += [
            f"/v1/orders/{orders[name]}" for name in ("returned", "pickup", "express", "unreserved", *special_orders)
        ]
        paths += ["/v1/withdrawals", "/v1/products/tea/stock/adjustments"]
        responses = {path: await paid_shop.get(path, paid_shop.staff) for path in paths}
        for order_id in orders.values():
            overview = await paid_shop.get(path := f"/v1/orders/{order_id}/overview", paid_shop.staff)
            if overview["grants"] or overview["withdrawals"]:
                responses[path] = {part: overview[part] for part in ("grants", "balance", "withdrawals")}
        images = {
            path: sha256(await (await paid_shop.shop.orders.get(path)).read()).hexdigest() for path in _UPLOAD_PATHS
        }
        await store.txn(
            success=[kvstore.Put(("devices", device_id), name.encode()) for device_id, name in _DEVICES.items()]
        )
        levels = [
            await paid_shop.get(f"/v1/products/{quote_segment(sku)}/stock", paid_shop.staff) for sku in _COUNTED_SKUS
        ]
        stock = {level.pop("sku"): level for level in levels}
        account_paths = ("/v1/users/me", "/v1/users/me/addresses", "/v1/users/me/credit")
        own_responses = {path: await _users_request(paid_shop, paid_shop.buyer, "GET", path) for path in account_paths}
        with InProcessGateway(store, Random(1)).connected() as redis:
            await redis.run(*(write.encode().split() for write in _REDIS_COMMANDS))
            replies = {read: repr(*await redis.run(read.encode().split())) for read in _REDIS_COMMANDS.values()}
        report = await audit(store, paid_shop.books)
        assert report.is_clean, report.violations
        await store.backup(directory / "shop.backup")
        emails = (paid_shop.staff.email, paid_shop.buyer.email, erased_email)
        recorded = (responses, own_responses, replies)
        return Manifest(keys, PASSWORD, *emails, orders, *recorded, factors, stock, key["secret"], images, _DEVICES)


async def _write_signed_backups(directory: Path) -> None:
    """Write an encrypted, signed continuous backup of a single record, with a base and one later change."""
    write_key = new_write_key(directory / "age.key")
    async with embedded_store(working_directory() / "followed") as store:
        for value in (b"in the base", b"in a change"):
            await store.put(b"signed", value)
            await Site(store, directory).catch_up(write_key)


async def _configure_shop(paid_shop: PaidShop) -> list[str]:
    """Add settings and a product with variants. Return the API paths that read them back."""
    settings = {
        "/v1/shop": {"name": "Tea & Linen 茶", "colour": "#1f5c4d", "shows_name": True},
        "/v1/shop/texts/terms/en": {"text": "We deliver.\nYou pay."},
        "/v1/shop/texts/about-us/en": {"title": "About us", "text": "<h2>Our story</h2><p>We like <b>tea</b>.</p>"},
        "/v1/shop/unpaid-budget": {"stock_percent": 30, "orders": 500, "emails_per_hour": 40},
        "/v1/price-tables": TABLES,
        "/v1/coupons/FIVE": COUPONS["FIVE"],
    }
    for path, body in settings.items():
        await _staff_request(paid_shop, "PUT", path, json=body)
    await _staff_request(paid_shop, "PUT", "/v1/coupons/TEN", json={"percent": 10, "limit": 10})
    for path in _UPLOAD_PATHS:
        await _staff_request(paid_shop, "PUT", path, data=_IMAGE)
    await _staff_request(paid_shop, "POST", "/v1/shop/test-mail", json={"email": paid_shop.staff.email})
    await paid_shop.post_ok(paid_shop.staff, "/v1/subscriptions", {"name": "Books", "types": ["order.*"]})
    parent = await paid_shop.post_ok(paid_shop.staff, "/v1/categories", {"name": "Home & Garden"})
    category = await paid_shop.post_ok(paid_shop.staff, "/v1/categories", {"name": "Men's", "parent_id": parent["id"]})
    shirt = {
        "name": "Linen shirt", "currency": "EUR", "description": "<p>Pure <b>linen</b></p>", "brand": "Flax",
        "tags": ["summer"], "category_ids": [category["id"]], "options": ["Size"], "metadata": {"erp_id": "A-17"},
        "variants": [
            {"sku": _SHIRT_SKUS[0], "options": ["S"], "price": 3900, "former_price": 4900, "weight_g": 200},
            {"sku": _SHIRT_SKUS[1], "options": ["M"], "price": 4200, "is_counted": False, "barcode": "4006381333931"},
        ],
    }  # fmt: skip
    product_id = (await paid_shop.post_ok(paid_shop.staff, "/v1/catalogue/products", shirt))["id"]
    product = f"/v1/catalogue/products/{product_id}"
    await _staff_request(paid_shop, "POST", f"{product}/pictures", data=_IMAGE)
    await paid_shop.post_ok(paid_shop.staff, "/v1/products/SHIRT%20S%2Fblue/stock", {"delta": 9, "reason": "received"})
    revision = (await paid_shop.get("/v1/catalogue/prior-prices", paid_shop.staff))["revision"]
    confirmation = {"revision": revision, "product_id": product_id}
    assert (await paid_shop.post_ok(paid_shop.staff, "/v1/catalogue/prior-prices", confirmation))["products"] == 1
    home = {"headline": "Slow days", "intro": "For home", "product_ids": [product_id], "category_ids": [category["id"]]}
    await _staff_request(paid_shop, "PUT", "/v1/shop/home", json=home)
    csv_text = "SKU,Name,Regular price,Stock\nbowl,Bowl 1.5 l + lid ä,9.50,5\nbad,Bad,none,5\n"
    await _staff_request(paid_shop, "POST", "/v1/imports?currency=EUR", data=csv_text.encode())
    await _wait_for_field(paid_shop, "/v1/imports/latest", "state", "done")
    return [
        "/v1/products/bowl",
        "/v1/catalogue/handles/bowl-1-5-l-lid-ae",
        *settings,
        "/v1/invoicing",
        "/v1/categories",
        "/v1/shop/home",
        "/v1/shop/guarantee-notices",
        product,
    ]


async def _add_tea(paid_shop: PaidShop) -> list[str]:
    """Add a product with a unit price, a price history and a manufacturer. Return the API paths that read them back."""
    variant = {"sku": "tea", "price": 1000, "net_quantity": "250 g"}
    tea = {"name": "Green tea", "currency": "EUR", "brand": "Hill", "safety_information": "Contains caffeine."}
    created = await paid_shop.post_ok(paid_shop.staff, "/v1/catalogue/products", {**tea, "variants": [variant]})
    product = f"/v1/catalogue/products/{created['id']}"
    for prices in ({"price": 1500}, {"price": 800, "former_price": 1500}):
        await paid_shop.shop.orders.put(
            product, json={**tea, "variants": [variant | prices]}, headers=paid_shop.staff.command_headers()
        )
    assert (await paid_shop.get(product, paid_shop.staff))["variants"][0]["prior_price"] == 1000
    await paid_shop.post_ok(
        paid_shop.staff, "/v1/stock/counts", {"counts": [{"sku": "tea", "on_shelf": 20, "expected": 0}]}
    )
    maker = {"name": "Hill Tea", "address": "1 Hill Road", "country": "CN", "electronic_address": "hill@example.com"}
    importer = {"name": "Import", "address": "2 Quay", "country": "DE", "electronic_address": "import@example.com"}
    manufacturer = "/v1/catalogue/manufacturer?brand=Hill"
    await _staff_request(paid_shop, "PUT", manufacturer, json={**maker, "responsible_person": importer})
    return [product, "/v1/products/tea", manufacturer]


async def _add_orders(paid_shop: PaidShop) -> dict[str, int]:
    await _users_request(paid_shop, paid_shop.buyer, "POST", "/v1/users/me/addresses", ADDRESS)
    lines = [{"sku": sku, "quantity": 1} for sku in _SHIRT_SKUS]
    to_ship = await paid_shop.post_ok(
        paid_shop.buyer, "/v1/orders", {"lines": lines, "ship_to": ADDRESS, "coupon": "FIVE"}
    )
    await paid_shop.pay(to_ship)
    await paid_shop.wait_for_order(to_ship, payment_status="paid")

    credited = await paid_shop.place_order({"pot": 1})
    await paid_shop.pay(credited)
    await paid_shop.wait_for_order(credited, payment_status="paid")
    refund = {"amount": 3000, "reason": "a crack", "to_credit": True}
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{credited['id']}/refunds", refund)
    await paid_shop.wait_for_order(credited, refunded=3000)
    by_credit = await paid_shop.place_order({"cup": 1})
    await paid_shop.pay(by_credit, "", provider="store_credit")
    await paid_shop.wait_for_order(by_credit, payment_status="paid")

    cup = [{"sku": "cup", "quantity": 1}]
    transfer = await paid_shop.post_ok(
        paid_shop.buyer, "/v1/orders", {"lines": cup, "ship_to": ADDRESS, "coupon": "TEN"}
    )
    await paid_shop.pay(transfer, "", provider="bank_transfer")
    await paid_shop.wait_for_payment(transfer, "requires_action")

    body = {"lines": lines, "ship_to": ADDRESS, "contact": {"email": "guest@example.net", "language": "zh"}}
    body |= {"ship_to": {**ADDRESS, "district": "Mitte"}, "note": "Ring twice", "metadata": {"source": "app"}}
    response = await paid_shop.shop.orders.post(
        "/v1/guest-orders", json=body, headers={"Idempotency-Key": secrets.token_hex()}
    )
    guest_checkout = await response.json()
    await paid_shop.post_ok(
        Person(0, "", guest_checkout["token"]),
        f"/v1/orders/{guest_checkout['order']['id']}/payments",
        {"token": "tok_ok"},
    )
    await _wait_for_field(paid_shop, f"/v1/orders/{guest_checkout['order']['id']}", "payment_status", "paid")
    orders = {"to ship": to_ship, "credited": credited, "by credit": by_credit, "transfer": transfer}
    return {name: order["id"] for name, order in {**orders, "guest": guest_checkout["order"]}.items()}


async def _add_tea_orders(paid_shop: PaidShop) -> dict[str, int]:
    """Add a pickup order, a held and released express order, and an unreserved bank transfer. Return their ids.

    A final stock count leaves the tea oversold.
    """
    orders = {"unreserved": await paid_shop.place_order({"tea": 12})}
    await paid_shop.pay(orders["unreserved"], "", provider="bank_transfer")
    await paid_shop.wait_for_payment(orders["unreserved"], "requires_action")
    await paid_shop.wait_for_order(orders["unreserved"], is_unreserved=True)
    lines = [{"sku": "tea", "quantity": 2}]
    for option in (await paid_shop.post_ok(paid_shop.buyer, "/v1/quote", {"lines": lines, "country": "DE"}))[
        "shipping_options"
    ]:
        if name := "pickup" if option["method"].get("is_pickup") else option["method"].get("name", "").lower():
            body = {"lines": lines, "ship_to": ADDRESS, "shipping_method": option["id"]}
            orders[name] = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", body)
            await paid_shop.pay(orders[name])
            await paid_shop.wait_for_order(orders[name], payment_status="paid")
    for action in ("hold", "release"):
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{orders['express']['id']}/{action}")
    counted = await paid_shop.post_ok(paid_shop.staff, "/v1/stock/counts", {"counts": [{"sku": "tea", "on_shelf": 3}]})
    assert counted["counts"][0]["on_hand"] == -1
    return {name: order["id"] for name, order in orders.items()}


async def _add_grants(paid_shop: PaidShop) -> dict[str, int]:
    """Add two orders with grants, and return their ids.

    The first has failed refunds that staff resolve in three different ways. The second has a grant that is offset by a
    refund made in the provider's dashboard.
    """
    order = await paid_shop.place_order({"pot": 1})
    path = f"/v1/orders/{order['id']}"
    await paid_shop.pay(order, "tok_refund_fails")
    await paid_shop.wait_for_order(order, payment_status="paid")
    resolutions = (
        ("pay", {"via": "outside", "note": "in cash"}),
        ("pay", {"via": "store_credit"}),
        ("withdraw", {"note": "granted by mistake"}),
    )
    for number, (action, body) in enumerate(resolutions, 1):
        await paid_shop.post_ok(
            paid_shop.staff, f"{path}/refunds", {"amount": 100 * number, "reason": "late", "in_addition": True}
        )
        await _wait_for_field(paid_shop, f"{path}/grants/{number}", "state", "open")
        await paid_shop.post_ok(paid_shop.staff, f"{path}/grants/{number}/{action}", body)
    await paid_shop.wait_for_order(order, refunded=300)

    offset_order = await paid_shop.place_order({"pot": 2})
    await paid_shop.pay(offset_order)
    await paid_shop.wait_for_order(offset_order, payment_status="paid")
    await _post_to_provider(paid_shop, offset_order, "/v1/charges/{}/refunds", {"amount": 1000, "currency": "EUR"})
    await paid_shop.wait_for_order(offset_order, refunded=1000)
    cancellation = {"lines": [{"sku": "pot", "quantity": 1}], "reason": "dropped"}
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{offset_order['id']}/cancel-lines", cancellation)
    await paid_shop.wait_for_order(offset_order, refunded=4000)
    return {"grants": order["id"], "set off": offset_order["id"]}


async def _add_withdrawals(paid_shop: PaidShop, unpaid_id: int) -> int:
    """Add withdrawals in every state and from every source, plus an unmatched one. Return the new paid order's id."""
    partial = {"name": "Ada", "lines": [{"sku": "tea", "quantity": 1}]}
    assert (await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{unpaid_id}/withdrawals", partial))["state"] == "open"
    body = {"lines": [{"sku": "cup", "quantity": 3}], "ship_to": ADDRESS, "contact": {"email": paid_shop.buyer.email}}
    order = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", body)
    path = f"/v1/orders/{order['id']}"
    await paid_shop.pay(order)
    await paid_shop.wait_for_order(order, payment_status="paid")
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", {"lines": [{"sku": "cup", "quantity": 2}]})
    await paid_shop.post_ok(
        paid_shop.buyer, f"{path}/withdrawals", {"name": "Ada", "lines": [{"sku": "cup", "quantity": 2}]}
    )
    await paid_shop.wait_for_order(order, refunded=1250)

    async def only_unknown_order_is_unmatched() -> bool:
        return len((await paid_shop.shop.store.range(prefix=DECLARATIONS)).records) == 1

    for number, email in (("unknown", "eve@example.net"), (order["number"], "eve@example.net")):
        await _declare_withdrawal(paid_shop, str(number), email)
    await until(only_unknown_order_is_unmatched, PATIENCE_S, "a matched withdrawal")
    await paid_shop.post_ok(paid_shop.staff, f"{path}/withdrawals/2/close", {"note": "not from the customer"})
    await _declare_withdrawal(paid_shop, str(order["number"]), paid_shop.buyer.email)
    await until(only_unknown_order_is_unmatched, PATIENCE_S, "a matched withdrawal")
    await _detach_from_lease(paid_shop.shop.store, DECLARATIONS)
    return int(order["id"])


async def _declare_withdrawal(paid_shop: PaidShop, number: str, email: str) -> None:
    body = {"order": number, "name": "Ada", "email": email, "items": "the blue cup"}
    assert (await paid_shop.post(paid_shop.buyer, "/v1/withdrawals", body)).status == 202


async def _add_disputed_order(paid_shop: PaidShop) -> int:
    """Add an order with an open grant, a return with no refund, and an open dispute. Return its id."""
    order = await paid_shop.place_order({"pot": 2})
    path = f"/v1/orders/{order['id']}"
    lines = [{"sku": "pot", "quantity": 1}]
    await paid_shop.pay(order, "tok_refund_fails")
    await paid_shop.wait_for_order(order, payment_status="paid")
    await paid_shop.post_ok(paid_shop.staff, f"{path}/refunds", {"amount": 100, "reason": "late"})
    await _wait_for_field(paid_shop, f"{path}/refunds/1", "state", "failed")
    await paid_shop.post_ok(paid_shop.staff, f"{path}/grants/1/pay", {"via": "provider"})
    await _wait_for_field(paid_shop, f"{path}/refunds/2", "state", "failed")
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", {})
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/deliver")
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/returns", {"lines": lines, "reason": "too small"})
    await paid_shop.post_ok(paid_shop.staff, f"{path}/returns/1/approve", {"note": "send it"})
    await paid_shop.post_ok(paid_shop.staff, f"{path}/returns/1/receive", {"note": "it is broken", "refund_amount": 0})
    await _post_to_provider(paid_shop, order, "/control/charges/{}/chargeback", {})
    await _wait_for_field(paid_shop, f"{path}/overview", "disputes", {"open": order["total"]})
    return int(order["id"])


async def _add_handed_over_order(paid_shop: PaidShop) -> dict[str, int]:
    """Add an order that is with the warehouse and has a pending cancellation request. Return {scenario: id}."""
    order = await paid_shop.place_order({"cup": 1})
    await paid_shop.pay(order)
    await paid_shop.wait_for_order(order, payment_status="paid")
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/hand-over")
    assert (
        await paid_shop.post(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "too slow"})
    ).status == 202
    return {"handed over": order["id"]}


async def _add_exported_order(paid_shop: PaidShop) -> dict[str, int]:
    """Add an order that has been in a shipping export, but has not shipped. Return {scenario: id}."""
    order = await paid_shop.place_order({"cup": 1})
    await paid_shop.pay(order)
    await paid_shop.wait_for_order(order, payment_status="paid")
    await _staff_request(paid_shop, "GET", f"/v1/shipping-export?orders={order['id']}")
    return {"exported": order["id"]}


async def _add_replaced_order(paid_shop: PaidShop) -> dict[str, int]:
    """Add an order with a free replacement and a return partly refunded as store credit. Return {scenario: id}."""
    order = await paid_shop.place_order({"cup": 1})
    path = f"/v1/orders/{order['id']}"
    lines = [{"sku": "cup", "quantity": 1}]
    await paid_shop.pay(order)
    await paid_shop.wait_for_order(order, payment_status="paid")
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", {})
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/deliver")
    await paid_shop.post_ok(
        paid_shop.staff, f"{path}/replacements", {"lines": lines, "carrier": "Post", "tracking": "2"}
    )
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/returns", {"lines": lines, "reason": "chipped again"})
    await paid_shop.post_ok(paid_shop.staff, f"{path}/returns/1/approve", {"note": "send it"})
    await paid_shop.post_ok(
        paid_shop.staff, f"{path}/returns/1/receive", {"note": "used", "refund_amount": 500, "to_credit": True}
    )
    await _wait_for_field(paid_shop, f"{path}/refunds/1", "state", "succeeded")
    return {"replaced": order["id"]}


async def _add_orders_awaiting_stock(paid_shop: PaidShop) -> dict[str, int]:
    """Add an unreserved cash-on-delivery order and a transfer paid after its goods sold out. Return their ids."""
    await paid_shop.shop.stock(paid_shop.staff, "mug", 8)
    body = {"lines": [{"sku": "mug", "quantity": 6}], "ship_to": ADDRESS, "payment": {"provider": "cash_on_delivery"}}
    cash = await paid_shop.post_ok(await paid_shop.shop.customer(is_verified=True), "/v1/orders?wait=10", body)
    assert (cash["state"], cash["is_unreserved"]) == ("confirmed", True)
    transfer = await paid_shop.place_order({"mug": 6})
    await paid_shop.pay(transfer, "", provider="bank_transfer")
    await paid_shop.wait_for_payment(transfer, "requires_action")
    await paid_shop.post_ok(paid_shop.staff, "/v1/stock/counts", {"counts": [{"sku": "mug", "on_shelf": 2}]})
    received = {"amount": transfer["total"], "reference": "statement 1", "if_sold_out": "wait"}
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{transfer['id']}/payments/1/mark-paid", received)
    return {"to accept": cash["id"], "without stock": transfer["id"]}


async def _add_limited_release(paid_shop: PaidShop) -> dict[str, int]:
    """Add a paid order that uses up the customer's limit, and whose email was rejected. Return {scenario: id}."""
    await release_shoe(paid_shop, units=5)
    await paid_shop.shop.confirm_account(paid_shop.buyer.id)
    paid_shop.buyer = await paid_shop.shop.sign_in(paid_shop.buyer.email)
    order = await paid_shop.place_order({"S": 1})
    await paid_shop.pay(order)
    await paid_shop.wait_for_order(order, payment_status="paid")
    await OrderStore(paid_shop.shop.store).apply(order["id"], partial(flag_rejected_email, email_changed_ms=0))
    assert await paid_shop.attention_codes(order) == ["email_rejected"]
    await _detach_from_lease(paid_shop.shop.store, MAILBOXES)
    return {"limited": order["id"]}


async def _add_undelivered_order(paid_shop: PaidShop) -> dict[str, int]:
    """Add an order that is on hold because its parcel came back. Return {scenario: id}."""
    order = await paid_shop.place_paid_order({"cup": 1})
    path = f"/v1/orders/{order['id']}/shipments"
    await paid_shop.post_ok(paid_shop.staff, path, {})
    body = {"reason": "moved away", "restocked": [{"sku": "cup", "quantity": 1}]}
    await paid_shop.post_ok(paid_shop.staff, f"{path}/1/take-back", body)
    return {"undelivered": order["id"]}


async def _add_catalogue_history(paid_shop: PaidShop) -> list[str]:
    """Rename a category, and write off a removed variant's stock. Return the API paths that read them back."""
    category = await paid_shop.post_ok(paid_shop.staff, "/v1/categories", {"name": "Jugs"})
    await _staff_request(paid_shop, "PUT", f"/v1/categories/{category['id']}", json={"name": "Pitchers"})
    await paid_shop.shop.stock(paid_shop.staff, "jug", 4)
    path = f"/v1/catalogue/products/{(await paid_shop.get('/v1/products/jug'))['product_id']}"
    variants = [{"sku": "pitcher", "price": 100}]
    product = {"name": "Pitcher", "currency": "EUR", "variants": variants, "discard_stock": ["jug"]}
    await paid_shop.put_ok(paid_shop.staff, path, product)
    return [path, "/v1/category-redirects"]


async def _add_lost_order(store: kvstore.Client) -> list[str]:
    """Add an invoiced order that exists only in a later state of the shop. Return the API paths that read it back."""
    backup = working_directory() / "later" / "shop.backup"
    backup.parent.mkdir()
    await store.backup(backup)
    async with restored_shop(backup) as later:
        order = await later.place_paid_order({"cup": 1})
        await later.stop_workers()
        await issue_all(later.shop.store)
        await copy_lost_period(later.shop.store, store, click.echo)
    return [f"/v1/lost-orders/{order['id']}", "/v1/lost-documents"]


async def _add_announced_release(paid_shop: PaidShop) -> list[str]:
    """Add a limited release that starts in the distant future. Return the API paths that read it back."""
    boot = {
        "name": "Boot",
        "currency": "EUR",
        "variants": [{"sku": "boot", "price": 9000, "customer_limit": 1}],
        "is_limited_release": True,
        "starts_at": "2099-01-01T09:00:00Z",
    }
    product = await paid_shop.post_ok(paid_shop.staff, "/v1/catalogue/products", boot)
    return [f"/v1/catalogue/products/{product['id']}", "/v1/products/boot"]


async def _record_refund_outcome(paid_shop: PaidShop, order_id: int) -> dict[str, int]:
    """Add a refund whose job is parked, and record that it failed. Return {scenario: id}.

    Stop the workers first, so that the resulting best-effort job stays in the archive.
    """
    store = paid_shop.shop.store
    path = f"/v1/orders/{order_id}/refunds"
    await paid_shop.post_ok(paid_shop.staff, path, {"amount": 100, "reason": "late"})
    error = ProviderUnknown("missing", "no such payment")
    with patch.multiple(paid_shop.provider, find=AsyncMock(side_effect=error), refund=AsyncMock(side_effect=error)):
        while records := [
            record
            async for record in store.scan(prefix=jobs.queue_of(Service.ORDERS).jobs_prefix)
            if (job := decode_job(record.value)).kind == "refund" and job.subject == f"{order_id}-1"
        ]:
            await paid_shop.worker.attempt(create_job_run(store, Service.ORDERS, records[0]))
    await paid_shop.post_ok(paid_shop.staff, f"{path}/1/record-outcome", {"outcome": "failed"})
    return {"refund outcome": order_id}


async def _correct_email(paid_shop: PaidShop, order_id: int) -> None:

    async def is_reported() -> bool:
        return not (await paid_shop.shop.store.range(prefix=UNREPORTED_ERASURES)).records

    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order_id}/email", {"email": "guest@example.org"})
    await until(is_reported, PATIENCE_S, "the correction to be reported")


async def _add_erased_customer(paid_shop: PaidShop) -> tuple[str, int]:
    """Add a customer who orders, cancels and then erases their account. Return their email address and order id."""
    person = await paid_shop.shop.register()
    order = await (await paid_shop.shop.order(person, {"cup": 1}, ship_to=ADDRESS)).json()
    path = f"/v1/orders/{order['id']}"
    await paid_shop.post_ok(person, f"{path}/payments", {"token": "tok_ok"})
    await _wait_for_field(paid_shop, path, "payment_status", "paid")
    await paid_shop.post_ok(person, f"{path}/cancel", {"reason": "call me at 030 123456"})
    await _wait_for_field(paid_shop, path, "state", "cancelled")
    await _users_request(paid_shop, person, "POST", "/v1/users/me/erasure", {"password": PASSWORD})
    await paid_shop.shop.wait_for_user_events()
    # The order service's own job is delayed until the account's tokens expire, and stays in the archive. Queue another
    # that runs now.
    job = jobs.put(Service.ORDERS, FORGET_CUSTOMER_JOB, str(person.id), by_ms=now_ms())
    await paid_shop.shop.store.txn(success=[job])
    await _wait_for_field(paid_shop, f"{path}/details", "ship_to", None)
    return person.email, order["id"]


async def _add_staff_with_totp(paid_shop: PaidShop) -> dict[str, str]:
    person = await paid_shop.shop.register(Role.STAFF)
    path = "/v1/users/me/second-factor"
    secret = (await _users_request(paid_shop, person, "POST", path, {"password": PASSWORD}))["secret"]
    await _users_request(paid_shop, person, "POST", f"{path}/confirmation", {"code": pyotp.TOTP(secret).now()})
    await paid_shop.shop.wait_for_user_events()
    return {person.email: secret}


async def _add_store_alarm(paid_shop: PaidShop) -> list[str]:
    """Report a store alarm to an owner who has not chosen a language. Return the API path of the owner's settings."""
    path = "/v1/shop/owner-mails"
    await _staff_request(paid_shop, "PUT", path, json={"email": paid_shop.staff.email})
    await paid_shop.shop.store.txn(success=[store_alarm_event(QUOTA_NEARLY_USED)])
    await paid_shop.shop.wait_for_user_events()
    return [path]


async def _add_served_queue(store: kvstore.Client) -> None:
    """Store the counters of a buyers' queue whose three tickets have all been called."""
    counters = Counters()
    now_s = time.time()
    counters.apply(QueueReport(process=1, issued=3, wanted={"cup": 3}), now_s - 1)
    counters.apply(QueueReport(process=1), now_s)
    assert counters.serving == counters.issued
    await store.put(COUNTERS_KEY, encode(counters))


async def _detach_from_lease(store: kvstore.Client, prefix: bytes) -> None:
    """Make the only record under `prefix` permanent, because it could expire as soon as a test opens the archive."""
    (record,) = (await store.range(prefix=prefix)).records
    await store.put(record.key, record.value)


async def _wait_for_field(paid_shop: PaidShop, path: str, field: str, value: object) -> None:
    async def has_value() -> bool:
        return bool((await paid_shop.get(path, paid_shop.staff))[field] == value)

    await until(has_value, PATIENCE_S, f"{field} = {value} at {path}", poll_s=0.2)


async def _staff_request(paid_shop: PaidShop, method: str, path: str, **body: Any) -> None:
    response = await paid_shop.shop.orders.request(method, path, headers=paid_shop.staff.headers, **body)
    assert response.ok, await response.text()


async def _post_to_provider(paid_shop: PaidShop, order: dict[str, Any], path: str, body: object) -> None:
    """POST to the provider, replacing `{}` in `path` with the id of the order's charge."""
    (charge,) = (
        entry.charge.id for entry in await paid_shop.books.charges() if entry.key == f"{order['id']}:1:authorise"
    )
    headers = {"Authorization": f"Bearer {API_KEY}", "Idempotency-Key": secrets.token_hex(8)}
    async with paid_shop.session.post(
        paid_shop.psp.make_url(path.format(charge)), json=body, headers=headers
    ) as response:
        assert response.ok, await response.text()


async def _users_request(paid_shop: PaidShop, person: Person, method: str, path: str, body: object = None) -> Any:
    response = await paid_shop.shop.users.request(method, path, json=body, headers=person.account_headers)
    assert response.ok, await response.text()
    return await response.json()


if __name__ == "__main__":
    main()
