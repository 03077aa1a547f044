"""The measured steps. Each starts its own processes, so that it can run alone and their peak memory is its own."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final, TypeVar
from urllib.parse import quote

import uvloop

import kvstore
from bench.common.results import Measurement
from bench.rig.cluster import CLI_MODULE, TOKEN, until
from bench.rig.process import python
from bench.sale.connections import Connection
from bench.visit.browser import Browser
from bench.visit.steps import sign_in
from services.admin.audit.orders.orders import ORDERS
from services.contracts.invoices import format_document_number
from services.orders.records.orders import decode_order
from services.orders.staff.index import BLOCKS, POSITION_KEY, decode_position
from tests.campaigns.growth.meter import MB, Meter, wait_until_settled
from tests.campaigns.growth.shop import NODE, TIMEOUT_S, GrowingShop
from tests.support.shop.cloning import PASSWORD, clone_orders, cloned_customer, tracking_number

_T = TypeVar("_T")
_ROUNDS: Final = 3
_PAGE_LOADS: Final = 5
_POLL_INTERVAL_S: Final = 0.2  # adds no noticeable load
_PROGRESS_INTERVAL_S: Final = 10.0
_BACKUP_FILE: Final = "shop.backup"
_ADMIN_EMAIL: Final = "admin@example.com"
_NEW_NODE: Final = "new-node"


def build(shop: GrowingShop, meter: Meter, order_count: int) -> None:
    reported_at = time.monotonic()

    def report(count: int) -> None:
        nonlocal reported_at
        if time.monotonic() > reported_at + _PROGRESS_INTERVAL_S:
            reported_at = time.monotonic()
            print(f"  {count:,} orders", flush=True)

    with shop.running_node():
        with shop.running_services():
            asyncio.run(shop.sell_templates())
        with meter.usage(), meter.timing("wall time"):
            _with_store(shop, lambda store: clone_orders(store, order_count, report))
        wait_until_settled(shop)


def rebuild_index(shop: GrowingShop, meter: Meter) -> None:
    async def delete_index(store: kvstore.Client) -> None:
        await asyncio.gather(*[store.delete(block.key) async for block in store.scan(prefix=BLOCKS, keys_only=True)])
        await store.delete(POSITION_KEY)  # starts the rebuild, or restarts one that is under way

    with shop.running_node(), shop.running_services():
        _with_store(shop, delete_index)
        with meter.usage(), meter.timing("wall time"):
            _with_store(shop, _wait_for_index)


def start_up(shop: GrowingShop, meter: Meter) -> None:
    async def is_search_complete() -> bool:
        return bool((await shop.request("GET /v1/staff-orders?q=smith"))["is_complete"])

    with ExitStack() as stack, meter.usage():
        with meter.timing("node serves"):
            stack.enter_context(shop.running_node())
        with meter.timing("services are ready"):
            stack.enter_context(shop.running_services())
        with meter.timing("first complete search"):
            asyncio.run(until(is_search_complete, TIMEOUT_S, "a complete search", _POLL_INTERVAL_S))
        meter.figures["quota used (MB)"] = _with_store(shop, lambda store: store.status()).size_bytes / MB
    meter.record_size("data directory", shop.node.data_dir)


def use_staff_pages(shop: GrowingShop, meter: Meter) -> None:
    """Record each page's median latency. Most searches are for the oldest order, which is found last."""

    async def browse(store: kvstore.Client) -> None:
        await _wait_for_index(store)
        order = decode_order((await store.range(prefix=ORDERS, limit=1)).records[0].value)
        customer = cloned_customer(0).account
        searches = {
            "common name": customer.name,
            "email": customer.email,
            "order number": order.number,
            "tracking number": tracking_number(order),
            "invoice number": format_document_number(1),
            "SKU": order.lines[0].sku,
            "no match": "nobody anywhere",
        }
        paths = {
            "overview": "/staff",
            "order list": "/staff/orders",
            "orders to ship": "/staff/orders?waits_for=shipment",
            "packing": "/staff/packing",
            "customer list": "/staff/customers",
            "invoice list": "/staff/invoices",
            **{f"search: {name}": f"/staff/orders?q={quote(query)}" for name, query in searches.items()},
        }
        with closing(Browser(Connection(port))) as browser:
            await sign_in(browser, _ADMIN_EMAIL, PASSWORD)
            for name, path in paths.items():
                for _ in range(_PAGE_LOADS):
                    await browser.open(name, path)
                if name.endswith(("email", "number")):
                    browser.expect(b"/staff/orders/%d" % order.id)
                meter.figures[f"{name} (ms)"] = median(browser.latencies[name]) * 1000

    with shop.running_node(), shop.running_services():
        options = f"--email={_ADMIN_EMAIL}", "--role=admin", "--replace", "--password-stdin"
        command = python("services", "create-staff", _endpoints_option(shop), *options)
        subprocess.run(command, input=PASSWORD.encode(), cwd=shop.directory, check=True)
        port = shop.start_storefront()
        with meter.usage():
            _with_store(shop, browse)


def join(shop: GrowingShop, meter: Meter) -> None:
    """Add a learner, because the shop would lose its majority if a run were killed with a second voter."""

    async def add_learner(store: kvstore.Client) -> None:
        async def has_caught_up() -> bool:
            node.check()
            status = await shop.cluster.status(_NEW_NODE)
            return status is not None and status.revision >= revision

        revision = (await store.status()).revision
        node = shop.cluster.join(_NEW_NODE, "--learner", "--with-parent")
        try:
            with meter.usage(), meter.timing("wall time"):
                await until(has_caught_up, TIMEOUT_S, "the new node to catch up", _POLL_INTERVAL_S)
        finally:
            shop.cluster.nodes.pop(_NEW_NODE).kill()
            shutil.rmtree(node.data_dir)
            await store.member_remove(_NEW_NODE)

    with shop.running_node():
        _with_store(shop, add_learner)


def back_up(shop: GrowingShop, meter: Meter) -> None:
    file = shop.directory / _BACKUP_FILE
    file.unlink(missing_ok=True)
    with shop.running_node():
        meter.run_command(python(CLI_MODULE, "backup", str(file), _endpoints_option(shop)))
    meter.record_size("file", file)


def restore(shop: GrowingShop, meter: Meter) -> None:
    """Restore the file of the backup step to a temporary shop, and confirm the restore there."""

    async def confirm() -> None:
        async def is_confirmed() -> bool:
            return not (await copy.request("GET /v1/restore"))["is_open"]

        noticed_at = (await copy.request("GET /v1/restore"))["noticed_at"]
        await copy.request("POST /v1/restore/confirm", {"noticed_at": noticed_at})
        await until(is_confirmed, TIMEOUT_S, "the confirmation", _POLL_INTERVAL_S)

    with TemporaryDirectory(prefix="restored-", dir=shop.directory) as directory, ExitStack() as stack:
        copy = GrowingShop(Path(directory))
        node_options = f"--name={NODE}", f"--data-dir={copy.node.data_dir}"
        cluster_options = f"--peers={copy.cluster.peers}", f"--cluster-token={TOKEN}"
        file = shop.directory / _BACKUP_FILE
        meter.run_command(python(CLI_MODULE, "restore", str(file), *node_options, *cluster_options))
        with meter.timing("node serves"):
            stack.enter_context(copy.running_node())
        with copy.running_services(), meter.timing("confirmation"):
            asyncio.run(confirm())


def audit(shop: GrowingShop, meter: Meter) -> None:
    with shop.running_node():
        meter.run_command(python("services", "audit", _endpoints_option(shop)))


def export(shop: GrowingShop, meter: Meter) -> None:
    with shop.running_node(), TemporaryDirectory(prefix="export-", dir=shop.directory) as directory:
        tables = Path(directory, "tables")
        options = _endpoints_option(shop), f"--users-endpoints={shop.cluster.endpoints}", "--personal-data"
        meter.run_command(python("services", "export-tables", str(tables), *options))
        meter.record_size("files", tables)


def purchase(meters: Mapping[GrowingShop, Meter], window_s: float) -> None:
    """Saturate the shops in turn, and record the medians of the rounds."""
    rounds: defaultdict[Meter, list[Measurement]] = defaultdict(list)
    with ExitStack() as stack:
        for shop in meters:
            stack.enter_context(shop.running_node())
            stack.enter_context(shop.running_services())
            _with_store(shop, _wait_for_index)
        for shop in meters:
            wait_until_settled(shop)
        for shop, meter in [*meters.items()] * _ROUNDS:
            rounds[meter].append(uvloop.run(shop.sell(window_s)))
            meter.record_memory()
            wait_until_settled(shop)
    for meter, measurements in rounds.items():
        totals_ms = [sum(measurement.cpu_us_per_op.values()) / 1000 for measurement in measurements]
        meter.figures["total CPU (ms)"] = median(totals_ms)
        meter.figures["total CPU, range of the rounds (ms)"] = max(totals_ms) - min(totals_ms)
        for role in measurements[0].cpu_us_per_op:
            cpu_us = median(measurement.cpu_us_per_op[role] for measurement in measurements)
            meter.figures[f"{role} CPU (ms)"] = cpu_us / 1000
        meter.figures["rate (1/s)"] = median(measurement.per_second for measurement in measurements)


async def _wait_for_index(store: kvstore.Client) -> None:
    async def is_built() -> bool:
        record = await store.get(POSITION_KEY)
        return record is not None and not decode_position(record.value).next_order

    await until(is_built, TIMEOUT_S, "the staff index", _POLL_INTERVAL_S)


def _with_store(shop: GrowingShop, work: Callable[[kvstore.Client], Awaitable[_T]]) -> _T:
    async def run() -> _T:
        async with shop.cluster.client() as store:
            return await work(store)

    return uvloop.run(run())


def _endpoints_option(shop: GrowingShop) -> str:
    return f"--endpoints={shop.cluster.endpoints}"
