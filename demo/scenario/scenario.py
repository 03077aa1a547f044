"""The steps of the demo.

1. Register a customer, sign in, stock a product and place an order.
2. Kill the store's leader. During the failover, read the order and place another. Wait for the node to rejoin.
3. Take an order from cart to return (`order_lifecycle.py`).
4. If the storefront is running, load test products and sell to a guest (`guest_sale.py`).
5. Audit the records of both services.

The demo can be rerun on the same data. Each run registers a new customer and resets the staff password.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import shlex
import shutil
import signal
import sys
import time
import uuid
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Final, TypeVar

import aiohttp
import msgspec
from rich.markup import escape

import kvstore
from demo.page.local_cluster import DemoFailed, LocalCluster, dev_store
from demo.sandbox import PROVIDERS
from demo.scenario.guest_sale import invoice_of, sell_to_guest
from demo.scenario.order_life import OrderLife, post, stock_of
from demo.scenario.report import Report, Step
from demo.seed.drawings import image_for
from demo.shoppers.accounts import Account
from demo.shoppers.client import Broken, GaveUp, Refused, ServiceClient
from demo.shoppers.tally import Tally
from services.admin.rights import EXAMPLES_PREFIX, PROGRAMS
from services.shared.local_shop import EXAMPLES_KEY, LocalStore
from services.shared.private_files import ADMIN
from services.shared.store.owners import Service

_READY_WITHIN_S: Final = 90.0  # enough for a first start on a busy machine
_BACK_WITHIN_S: Final = 60.0  # `kvstore dev` restarts a dead node after 5 s, and it must then catch up
_POLL_S: Final = 0.1
_RETRY_WITHIN_S: Final = 15.0  # an election takes about a second, so a longer outage has some other cause
_RETRY_AFTER_S: Final = (0.02, 0.02)  # short, because the demo measures failover time
# Each run picks new IP addresses, so that repeated runs do not hit the registration limit. The services see these
# addresses only if they trust local proxies.
_ADDRESSES: Final = 50_000
_TELL_AFTER_S: Final = 2.0
# Errors such as "connection refused" are normal during startup, so print them only if the wait is unusually long.
_EXPLAIN_EVERY_S: Final = 30.0

_PRODUCTS: Final = 96  # four listing pages

STAFF_EMAIL: Final = "demo-staff@example.com"
SKU: Final = "demo-cup"
PRICE: Final = 1250
T = TypeVar("T")


async def run_demo(
    users_url: str,
    orders_url: str,
    psp_url: str,
    data_dir: str,
    *,
    redis: str = "",
    pages_url: str = "",
    console_url: str = "",
    stay: bool,
    as_json: bool,
) -> int:
    """Run the demo and return the exit code, which is 0 if all steps passed.

    `redis` is the gateway's address. It may be empty, as may `pages_url` and `console_url`.
    """
    report = Report(as_json)
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    steps = asyncio.ensure_future(_play(report, users_url, orders_url, psp_url, pages_url, data_dir))

    def on_signal() -> None:
        stop.set()
        steps.cancel()

    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, on_signal)
    try:
        staff_password = await steps
        if redis:
            report.say("[bold]Redis clients can use the store too[/]")
            report.plain(f"  {redis}    for example, `redis-cli -p {redis.rpartition(':')[2]} SET greeting hello`")
            report.say()
        if console_url:
            report.say("[bold]The console shows the nodes and the records[/]")
            report.plain(f"  {console_url}    sign in with the key in {data_dir}/access/{ADMIN}")
            report.say()
        report.statistics.passed = True
    except asyncio.CancelledError:
        report.statistics.failure = "interrupted"  # appears only in the JSON output
        return 130
    except (DemoFailed, Broken, GaveUp, kvstore.KvError) as error:
        report.fail("the demo failed", str(error) or type(error).__name__)
        return 1
    finally:
        report.end()
    if stay:
        report.say("The shop is still running. Press Ctrl-C to stop it.")
    if pages_url:
        report.say("To set up your own shop, stop this one and follow docs/shop/start.md.")
        report.say(f"For the back office, sign in as {STAFF_EMAIL} with the password {escape(staff_password)}")
        report.say()
        report.say(f"[bold]Open the shop, its back office and the demo:  {escape(pages_url)}[/]")
    if stay:
        await stop.wait()
    return 0


async def _play(report: Report, users_url: str, orders_url: str, psp_url: str, pages_url: str, data_dir: str) -> str:
    """Run all steps and return the staff password."""

    async def find() -> tuple[LocalStore, LocalStore]:
        return dev_store(data_dir), dev_store(data_dir, of_users=True)

    first, of_users = await _until(report, "the store", find, _READY_WITHIN_S)
    async with kvstore.connect(first.url(ADMIN)) as store, aiohttp.ClientSession() as session:
        scenario = _Scenario(report, session, LocalCluster(store, data_dir), first, of_users)
        await scenario.wait_until_ready(users_url, orders_url, *filter(None, [pages_url]))
        if pages_url:
            report.say(f"\n[bold]The storefront is up:  {escape(pages_url)}[/]    Adding demo data now.\n")
        return await scenario.run(users_url, orders_url, psp_url, pages_url)


class _Scenario:
    """The demo steps. `cluster` hosts `orders_store`, which may be the same as `users_store`."""

    def __init__(
        self,
        report: Report,
        session: aiohttp.ClientSession,
        cluster: LocalCluster,
        of_orders: LocalStore,
        of_users: LocalStore,
    ) -> None:
        self._report = report
        self._session = session
        self._cluster = cluster
        self._of_orders = of_orders
        self._of_users = of_users

    async def wait_until_ready(self, *urls: str) -> None:
        """Wait for the stores, register the services' access keys if required, then wait for the services."""
        report = self._report
        programs = {self._of_orders: {*PROGRAMS[Service.ORDERS], "redis", EXAMPLES_KEY}}
        programs.setdefault(self._of_users, set()).update(PROGRAMS[Service.USERS])
        with report.step("wait for the store") as step:
            cluster = await _until(report, "the store", self._cluster.ready, _READY_WITHIN_S)
            step.detail = f"{len(cluster.nodes)} nodes, the leader is {(await self._cluster.leader()).name}"
            step.detail += "; the user service has a cluster of its own" if len(programs) > 1 else ""
            keys = [await _until(report, "the store", partial(_has_keys, one), _READY_WITHIN_S) for one in programs]
        if all(keys):
            with report.step("give each program an access key") as step:
                for one, names in programs.items():
                    await _run(
                        "services", "access", *sorted(names), "--secrets", str(one.access), KVSTORE_URL=one.url(ADMIN)
                    )
                step.detail = "each is restricted to its own service's records"
        with report.step("wait for the services"):
            await _until(report, "the services", lambda: self._ready(*urls), _READY_WITHIN_S)

    def _urls(self, orders_key: str, users_key: str) -> dict[str, str]:
        """Return environment variables that point at both stores with the given access keys."""
        return {"KVSTORE_URL": self._of_orders.url(orders_key), "KVSTORE_USERS_URL": self._of_users.url(users_key)}

    async def run(self, users_url: str, orders_url: str, psp_url: str, pages_url: str) -> str:
        """Run the steps and return the staff password."""
        report, chance, tally = self._report, Random(), Tally()
        users, orders = (
            ServiceClient(self._session, [url], tally, chance, _RETRY_WITHIN_S, _RETRY_AFTER_S)
            for url in (users_url, orders_url)
        )
        with report.step("create a staff account"):
            staff_password = secrets.token_urlsafe(18)
            await _run(
                "services", "create-staff", "--email", STAFF_EMAIL, "--name", "Demo Staff", "--role", "admin",
                "--replace", KVSTORE_URL=self._of_users.url("users"), STAFF_PASSWORD=staff_password,
            )  # fmt: skip
        email, password = f"demo-{secrets.token_hex(4)}@example.com", secrets.token_urlsafe(12)
        customer = Account(chance.randrange(_ADDRESSES), email, password, users, orders, chance)
        staff = Account(chance.randrange(_ADDRESSES), STAFF_EMAIL, staff_password, users, orders, chance)
        with report.step("register a customer") as step:
            await customer.register("Demo Customer", 36)
            step.detail = email
        with report.step("sign in") as step:
            await customer.sign_in()
            account = (await users.send("GET", "/v1/users/me", token=await customer.account_token())).body
            if account["email"] != email:
                raise DemoFailed("the access token belongs to another user")
            step.detail = f"signed in as user {account['id']}"
        await staff.sign_in()
        with report.step("stock a product") as step:
            await staff.ask("PUT", "/v1/products/{}", SKU, body={"name": "A cup", "price": PRICE, "currency": "EUR"})
            await post(staff, f"/v1/products/{SKU}/stock", {"delta": 10, "reason": "demo delivery"})
            before = await stock_of(staff, SKU)
            step.detail = f"{SKU}: {before['on_hand']} on hand, {before['reserved']} reserved"
        key, two_cups = uuid.uuid4().hex, {"lines": [{"sku": SKU, "quantity": 2}]}
        with report.step("place an order") as step:
            first = (await customer.do("/v1/orders", key=key, body=two_cups)).body
            step.detail = f"{first['number']}, {first['state']}, {first['total']} cents"

        await self._lose_the_leader(customer, first)

        with report.step("retry the first request") as step:
            again = await customer.do("/v1/orders", key=key, body=two_cups)
            if not again.is_replayed or again.body != first:
                raise DemoFailed("a retry with the same Idempotency-Key got a different response")
            step.detail = "same Idempotency-Key: the same response, and no second order"
        with report.step("check the stock") as step:
            now = await stock_of(staff, SKU)
            if now != {**before, "on_hand": before["on_hand"] - 3, "reserved": before["reserved"] + 3}:
                raise DemoFailed(f"unexpected stock after ordering three cups: was {before}, now {now}")
            step.detail = f"{now['on_hand']} on hand, {now['reserved']} reserved: two orders with three cups"
        await OrderLife(report, customer, staff, SKU, PRICE).run()
        if pages_url:
            with report.step("load test products") as step:
                await _run("demo", "seed", f"--products={_PRODUCTS}", "--users=0", **self._urls("orders", "users"))
                await _draw_cup(self._session, orders_url, await staff.token())
                step.detail = f"{_PRODUCTS} products with images"
            await self._sell_to_guest(orders, pages_url)
        with report.step("audit both services") as step:
            step.detail = await _audit(psp_url, self._urls("audit", "audit"))
        self._tell_how_to_go_on(users_url, orders_url, email, password, first["id"])
        return staff_password

    async def _sell_to_guest(self, orders: ServiceClient, pages_url: str) -> None:
        report = self._report
        with report.step("sell to a guest") as step:
            sale = await sell_to_guest(orders, SKU)
            quote = sale.order.quote
            step.detail = f"{sale.order.total} cents: tax {quote.tax}, shipping {quote.shipping_price}"
            step.detail += f", coupon {quote.coupon} -{quote.discount}" if quote.coupon else ""
        with suppress(Refused):  # invoicing may be disabled in data from an earlier run
            await orders.send("GET", "/v1/invoicing", allowed=["not_found"])
            with report.step("issue the invoice") as step:
                step.detail = await _until(report, "the invoice", partial(invoice_of, orders, sale), _BACK_WITHIN_S)
        report.say("  [dim]the guest's order and invoice, and the emails sent:[/]")
        report.plain(f"  {pages_url}/orders/{sale.order.id}?token={sale.token}")
        report.plain(f"  {pages_url}/demo/emails")

    async def _lose_the_leader(self, customer: Account, first: dict[str, object]) -> None:
        report, statistics = self._report, self._report.statistics
        with report.step("kill the store's leader") as step:
            killed = await self._cluster.kill_leader()
            killed_at = time.perf_counter()
            statistics.killed = killed.name
            step.detail = f"sent SIGKILL to {killed.name}, process {killed.pid}"

        async def since(action: Awaitable[T]) -> tuple[T, float]:
            return await action, (time.perf_counter() - killed_at) * 1000

        # Send both requests concurrently, so that neither timing includes the other.
        (read, statistics.kill_to_read_ms), (placed, statistics.kill_to_order_ms) = await asyncio.gather(
            since(customer.ask("GET", "/v1/orders/{}", first["id"])),
            since(customer.do("/v1/orders", key=uuid.uuid4().hex, body={"lines": [{"sku": SKU, "quantity": 1}]})),
        )
        if read.body != first:
            raise DemoFailed(f"the order changed after the failover: {read.body}")
        report.add(
            Step("read the order during failover", 0.0, f"{first['number']}, {_times(read.attempts)}"),
            statistics.kill_to_read_ms,
        )
        report.add(
            Step(
                "place another order", 0.0, f"{placed.body['number']}, {_times(placed.attempts)}; timed from the kill"
            ),
            statistics.kill_to_order_ms,
        )
        statistics.new_leader = (await self._cluster.leader()).name
        back, applied = await _until(
            report, f"{killed.name} to restart", lambda: self._cluster.caught_up(killed), _BACK_WITHIN_S
        )
        statistics.kill_to_back_ms = (time.perf_counter() - killed_at) * 1000
        report.add(
            Step(
                "the killed node is back",
                0.0,
                f"{back.name}, process {back.pid}, caught up to entry {applied}; the leader is {statistics.new_leader}",
            ),
            statistics.kill_to_back_ms,
        )

    async def _ready(self, *urls: str) -> None:
        """Raise `DemoFailed` if a service is not ready."""
        for url in urls:
            try:
                async with self._session.get(f"{url}/readyz", timeout=aiohttp.ClientTimeout(2.0)) as response:
                    if response.status != 200:
                        raise DemoFailed(f"{url} is not ready: {(await response.json())['detail']}")
            except (aiohttp.ClientError, TimeoutError, OSError) as error:
                raise DemoFailed(f"{url} is not responding: {error or type(error).__name__}") from None

    def _tell_how_to_go_on(self, users_url: str, orders_url: str, email: str, password: str, order_id: int) -> None:
        statistics, say, plain = self._report.statistics, self._report.say, self._report.plain
        statistics.addresses = [f"{users_url}/docs", f"{orders_url}/docs"]
        folder, programs = Path.cwd(), Path(sys.executable).parent
        if programs.is_relative_to(folder):
            programs = programs.relative_to(folder)
        curl = r"curl -s -w '\n'"
        signed_in = f'{curl} -H "Authorization: Bearer $TOKEN"'
        new_key = "python3 -c 'import uuid; print(uuid.uuid4())'"
        who = msgspec.json.encode({"email": email, "password": password}).decode()
        statistics.commands = [
            f"cd {shlex.quote(str(folder))}; export KVSTORE_URL={shlex.quote(self._of_orders.url(EXAMPLES_KEY))}",
            f"{programs}/kvstore status",
            f"{programs}/kvstore put {EXAMPLES_PREFIX.decode()}greeting hello",
            f"{curl} {orders_url}/v1/products/{SKU}",
            f"TOKEN=$(curl -s {users_url}/v1/sessions -H 'Content-Type: application/json' -d '{who}' | "
            "python3 -c 'import json, sys; print(json.load(sys.stdin)[\"access_token\"])')",
            f"{signed_in} {orders_url}/order/{order_id}",
            f'{signed_in} {orders_url}/v1/orders -H "Idempotency-Key: $({new_key})" '
            f'-H \'Content-Type: application/json\' -d \'{{"lines": [{{"sku": "{SKU}", "quantity": 1}}]}}\'',
            f"{programs}/python -m services create-staff --email you@example.com",
        ]
        if shutil.which("curl") is None:  # Debian does not install it by default
            statistics.commands = [command for command in statistics.commands if "curl" not in command]
        say()
        say("[bold]To explore both APIs, open[/]")
        for address, service in zip(statistics.addresses, ("users", "orders"), strict=True):
            plain(f"  {address}    {service}")
        say(f"  To sign in, use {escape(email)} with the password {escape(password)}")
        say()
        say("[bold]To try the store and the shop from another terminal, paste[/]")
        for command in statistics.commands:
            plain(command)
        if self._of_orders.url(EXAMPLES_KEY) != self._of_orders.endpoints:
            say()
            say(f"That access key covers only keys that start with {EXAMPLES_PREFIX.decode()}, not the shop's records.")
        say()


async def _until(report: Report, what: str, attempt: Callable[[], Awaitable[T]], within_s: float) -> T:
    """Retry `attempt` until it succeeds, and return its result. Raises `DemoFailed` after `timeout_s`."""
    started = explained = time.monotonic()
    has_told = False
    while True:
        try:
            return await attempt()
        except (DemoFailed, kvstore.KvError) as error:
            now = time.monotonic()
            if now - started > within_s:
                raise DemoFailed(f"waited {within_s:g} s for {what}: {error}") from None
            if now - explained > _EXPLAIN_EVERY_S:
                explained = now
                report.waiting(f"{what}: {error}")
            elif not has_told and now - started > _TELL_AFTER_S:
                has_told = True
                report.waiting(what)
        await asyncio.sleep(_POLL_S)


async def _has_keys(local: LocalStore) -> bool:
    """Return whether a store has access keys. Raises `KvError` if it is unavailable."""
    async with kvstore.connect(local.url(ADMIN)) as store:
        return bool(await store.access_list())


async def _draw_cup(session: aiohttp.ClientSession, orders_url: str, token: str) -> None:
    """Upload an image for the demo product. Raises `DemoFailed`."""
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/octet-stream"}
    try:
        async with session.get(f"{orders_url}/v1/products/{SKU}", raise_for_status=True) as response:
            url = f"{orders_url}/v1/catalogue/products/{(await response.json())['product_id']}/pictures"
        async with session.post(url, data=image_for("A cup"), headers=headers, raise_for_status=True):
            pass
    except aiohttp.ClientError as error:
        raise DemoFailed(f"cannot upload the image for {SKU}: {error}") from None


async def _audit(psp_url: str, stores: dict[str, str]) -> str:
    """Run the auditor, and return a summary. Raises `DemoFailed` if it finds a violation."""
    output = await _run("services", "audit", "--provider", PROVIDERS[0], SANDBOX_PSP_URL=psp_url, **stores)
    return output.decode().splitlines()[-1].removesuffix(".")


async def _run(package: str, command: str, *arguments: str, **variables: str) -> bytes:
    """Run `python -m PACKAGE COMMAND`, and return its output. Raises `DemoFailed`."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", package, command, *arguments,
        env=os.environ | variables,  # secrets must stay off the command line
        stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    try:
        out, err = await process.communicate()
    except asyncio.CancelledError:
        process.kill()
        await process.wait()
        raise
    if process.returncode:
        said = (out or err).decode()[:2000]
        raise DemoFailed(f"`python -m {package} {command}` exited with code {process.returncode}: {said}")
    return out


def _times(attempts: int) -> str:
    return "at the first attempt" if attempts == 1 else f"{attempts} attempts"
