"""The steps of the demo.

1. Register a customer, sign in, stock a product and place an order.
2. Kill the store's leader, if the others keep a quorum. Read the order, place another, and wait for the node to rejoin.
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
from demo.page.state import ControlRefused
from demo.sandbox import PROVIDERS
from demo.scenario.guest_sale import fetch_invoice_number, sell_to_guest
from demo.scenario.order_lifecycle import OrderLifecycle, fetch_stock
from demo.scenario.report import Report, Step
from demo.seed.drawings import image_for
from demo.shoppers.accounts import Account, order_body
from demo.shoppers.client import Refused, RetryTimeout, ServiceClient, UnexpectedResponse
from demo.shoppers.tally import Tally
from services.admin.own_shop.advice import format_command
from services.admin.own_shop.layout import DEFAULT_DIR
from services.admin.permissions import EXAMPLES_PREFIX, PROGRAMS_BY_SERVICE
from services.admin.upgrades import approve_upgrades
from services.shared.local_shop import EXAMPLES_KEY, LocalStore
from services.shared.private_files import ADMIN
from services.shared.store.owners import Service

_STARTUP_TIMEOUT_S: Final = 90.0  # enough for a first start on a busy machine
_RECOVERY_TIMEOUT_S: Final = 60.0  # `kvstore dev` restarts a dead node after 5 s, and it must then catch up
_POLL_INTERVAL_S: Final = 0.1
_RETRY_TIMEOUT_S: Final = 15.0  # an election takes about a second, so a longer outage has some other cause
_RETRY_DELAY_S: Final = (0.02, 0.02)  # short, because the demo measures failover time
# Each run picks new IP addresses, so that repeated runs do not hit the registration limit. The services see these
# addresses only if they trust local proxies.
_IP_POOL_SIZE: Final = 50_000
_ANNOUNCE_WAIT_AFTER_S: Final = 2.0
# Errors such as "connection refused" are normal during startup, so print them only if the wait is unusually long.
_ERROR_REPORT_INTERVAL_S: Final = 30.0

_PRODUCT_COUNT: Final = 96  # four listing pages
_REASONS_NOT_TO_KILL: Final = {
    "would_lose_quorum": "the other nodes would not form a majority",
    "unknown_node": "it was started by hand",
    "node_down": "it has just stopped",
}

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
    """Run the demo and return the exit code. `redis` is the gateway's address, if there is one."""
    report = Report(as_json)
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    steps = asyncio.ensure_future(_run_scenario(report, users_url, orders_url, psp_url, pages_url, data_dir))

    def on_signal() -> None:
        stop.set()
        steps.cancel()

    for signum in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(signum, on_signal)
    try:
        staff_password = await steps
        if redis:
            report.print_markup("[bold]Redis clients can use the store too[/]")
            report.print_plain(f"  export REDISCLI_AUTH=$(cut -d: -f2 {data_dir}/access/redis)")
            report.print_plain(f"  redis-cli -p {redis.rpartition(':')[2]} --user redis SET greeting hello")
            report.print_markup()
        if console_url:
            report.print_markup("[bold]The console shows the nodes and the records[/]")
            report.print_plain(f"  {console_url}    sign in with the key in {data_dir}/access/{ADMIN}")
            report.print_markup()
        report.statistics.passed = True
    except asyncio.CancelledError:
        report.statistics.failure = "interrupted"  # appears only in the JSON output
        return 130
    except (DemoFailed, UnexpectedResponse, RetryTimeout, kvstore.KvError) as error:
        report.fail("the demo failed", str(error) or type(error).__name__)
        return 1
    finally:
        report.end()
    if stay:
        report.print_markup("The shop is still running. Press Ctrl-C to stop it.")
    if pages_url:
        start = format_command("start", DEFAULT_DIR.resolve(), email="you@example.com")
        report.print_plain(f"To set up your own shop, stop this one and run: {start}")
        report.print_markup(f"For the back office, sign in as {STAFF_EMAIL} with the password {escape(staff_password)}")
        report.print_markup()
        report.print_markup(f"[bold]Open the shop, its back office and the demo:  {escape(pages_url)}[/]")
    if stay:
        await stop.wait()
    return 0


async def _run_scenario(
    report: Report, users_url: str, orders_url: str, psp_url: str, pages_url: str, data_dir: str
) -> str:
    """Run all steps and return the staff password."""

    async def find_stores() -> tuple[LocalStore, LocalStore]:
        return dev_store(data_dir), dev_store(data_dir, for_users=True)

    orders_store, users_store = await _wait_for(report, "the store", find_stores, _STARTUP_TIMEOUT_S)
    async with kvstore.connect(orders_store.url(ADMIN)) as store, aiohttp.ClientSession() as session:
        cluster = LocalCluster(store, data_dir)
        scenario = _Scenario(report, session, cluster, orders_store, users_store)
        with cluster.reserved():
            await scenario.wait_until_ready(users_url, orders_url, *filter(None, [pages_url]))
            await approve_upgrades(orders_store, users_store)
            if pages_url:
                report.print_markup(f"\n[bold]The storefront is up:  {escape(pages_url)}[/]    Adding demo data now.\n")
            return await scenario.run(users_url, orders_url, psp_url, pages_url)


class _Scenario:
    """The demo steps. `cluster` hosts `orders_store`, which may be the same as `users_store`."""

    def __init__(
        self,
        report: Report,
        session: aiohttp.ClientSession,
        cluster: LocalCluster,
        orders_store: LocalStore,
        users_store: LocalStore,
    ) -> None:
        self._report = report
        self._session = session
        self._cluster = cluster
        self._orders_store = orders_store
        self._users_store = users_store

    async def wait_until_ready(self, *urls: str) -> None:
        """Wait for the stores, register the services' access keys if required, then wait for the services."""
        report = self._report
        programs = {self._orders_store: {*PROGRAMS_BY_SERVICE[Service.ORDERS], "redis", EXAMPLES_KEY}}
        programs.setdefault(self._users_store, set()).update(PROGRAMS_BY_SERVICE[Service.USERS])
        with report.step("wait for the store") as step:
            cluster = await _wait_for(report, "the store", self._cluster.ready, _STARTUP_TIMEOUT_S)
            members = ", ".join(node.name for node in cluster.nodes)
            step.detail = f"members: {members}; the leader is {(await self._cluster.leader()).name}"
            step.detail += "; the user service has a cluster of its own" if len(programs) > 1 else ""
            uses_keys = [
                await _wait_for(report, "the store", partial(_has_access_keys, store), _STARTUP_TIMEOUT_S)
                for store in programs
            ]
        if all(uses_keys):
            with report.step("give each program an access key") as step:
                for store, names in programs.items():
                    await _run_command(
                        "services",
                        "access",
                        *sorted(names),
                        "--secrets",
                        str(store.access),
                        KVSTORE_URL=store.url(ADMIN),
                    )
                step.detail = "each is restricted to its own service's records"
        with report.step("wait for the services"):
            await _wait_for(report, "the services", lambda: self._check_ready(*urls), _STARTUP_TIMEOUT_S)

    def _store_env(self, orders_key: str, users_key: str) -> dict[str, str]:
        return {
            "KVSTORE_URL": self._orders_store.url(orders_key),
            "KVSTORE_USERS_URL": self._users_store.url(users_key),
        }

    async def run(self, users_url: str, orders_url: str, psp_url: str, pages_url: str) -> str:
        """Run the steps and return the staff password."""
        report = self._report
        rng = Random()
        tally = Tally()
        users, orders = (
            ServiceClient(self._session, [url], tally, rng, _RETRY_TIMEOUT_S, _RETRY_DELAY_S)
            for url in (users_url, orders_url)
        )
        with report.step("create a staff account"):
            staff_password = secrets.token_urlsafe(18)
            await _run_command(
                "services", "create-staff", "--email", STAFF_EMAIL, "--name", "Demo Staff", "--role", "admin",
                "--replace", KVSTORE_URL=self._users_store.url("users"), STAFF_PASSWORD=staff_password,
            )  # fmt: skip
        email = f"demo-{secrets.token_hex(4)}@example.com"
        password = secrets.token_urlsafe(12)
        customer = Account(rng.randrange(_IP_POOL_SIZE), email, password, users, orders, rng)
        staff = Account(rng.randrange(_IP_POOL_SIZE), STAFF_EMAIL, staff_password, users, orders, rng)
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
            await staff.request(
                "PUT", "/v1/products/{}", SKU, body={"name": "A cup", "price": PRICE, "currency": "EUR"}
            )
            await staff.add_stock(SKU, 10, "demo delivery")
            before = await fetch_stock(staff, SKU)
            step.detail = f"{SKU}: {before['on_hand']} on hand, {before['reserved']} reserved"
        place_order = partial(customer.request, "POST", "/v1/orders", key=uuid.uuid4().hex, body=order_body({SKU: 2}))
        with report.step("place an order") as step:
            first_order = (await place_order()).body
            step.detail = f"{first_order['number']}, {first_order['state']}, {first_order['total']} cents"

        await self._demonstrate_failover(customer, first_order)

        with report.step("retry the first request") as step:
            replay = await place_order()
            if not replay.is_replayed or replay.body != first_order:
                raise DemoFailed("a retry with the same Idempotency-Key got a different response")
            step.detail = "same Idempotency-Key: the same response, and no second order"
        with report.step("check the stock") as step:
            after = await fetch_stock(staff, SKU)
            if after != {**before, "on_hand": before["on_hand"] - 3, "reserved": before["reserved"] + 3}:
                raise DemoFailed(f"unexpected stock after ordering three cups: was {before}, now {after}")
            step.detail = f"{after['on_hand']} on hand, {after['reserved']} reserved: three cups across two orders"
        await OrderLifecycle(report, customer, staff, SKU, PRICE).run()
        if pages_url:
            with report.step("load test products") as step:
                await _run_command(
                    "demo", "seed", f"--products={_PRODUCT_COUNT}", "--users=0", **self._store_env("orders", "users")
                )
                await _upload_product_image(self._session, orders_url, await staff.token())
                step.detail = f"{_PRODUCT_COUNT} products with images"
            await self._sell_to_guest(orders, pages_url)
        with report.step("audit both services") as step:
            step.detail = await _audit(psp_url, self._store_env("audit", "audit"))
        self._print_next_steps(users_url, orders_url, email, password, account["id"], first_order["id"])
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
                step.detail = await _wait_for(
                    report, "the invoice", partial(fetch_invoice_number, orders, sale), _RECOVERY_TIMEOUT_S
                )
        report.print_markup("  [dim]the guest's order and invoice, and the emails sent:[/]")
        report.print_plain(f"  {pages_url}/orders/{sale.order.id}?token={sale.token}")
        report.print_plain(f"  {pages_url}/demo/emails")

    async def _demonstrate_failover(self, customer: Account, first_order: dict[str, object]) -> None:
        report = self._report
        statistics = self._report.statistics
        try:
            with report.step("kill the store's leader") as step:
                killed = await self._cluster.kill((await self._cluster.leader()).name)
                killed_at = time.perf_counter()
                statistics.killed = killed.name
                step.detail = f"sent SIGKILL to {killed.name}, process {killed.pid}"
        except ControlRefused as refusal:
            with report.step("place another order") as step:
                await customer.place_order({SKU: 1})
                step.detail = f"the leader is not killed, because {_REASONS_NOT_TO_KILL[refusal.code]}"
            return

        async def time_from_kill(action: Awaitable[T]) -> tuple[T, float]:
            return await action, (time.perf_counter() - killed_at) * 1000

        # Send both requests concurrently, so that neither timing includes the other.
        (read, statistics.kill_to_read_ms), (placed, statistics.kill_to_order_ms) = await asyncio.gather(
            time_from_kill(customer.request("GET", "/v1/orders/{}", first_order["id"])),
            time_from_kill(customer.request("POST", "/v1/orders", key=uuid.uuid4().hex, body=order_body({SKU: 1}))),
        )
        if read.body != first_order:
            raise DemoFailed(f"the order changed after the failover: {read.body}")
        report.add(
            Step("read the order during failover", 0.0, f"{first_order['number']}, {_format_attempts(read.attempts)}"),
            statistics.kill_to_read_ms,
        )
        report.add(
            Step(
                "place another order",
                0.0,
                f"{placed.body['number']}, {_format_attempts(placed.attempts)}; timed from the kill",
            ),
            statistics.kill_to_order_ms,
        )
        statistics.new_leader = (await self._cluster.leader()).name
        restarted, applied_index = await _wait_for(
            report, f"{killed.name} to restart", lambda: self._cluster.check_caught_up(killed), _RECOVERY_TIMEOUT_S
        )
        statistics.kill_to_back_ms = (time.perf_counter() - killed_at) * 1000
        report.add(
            Step(
                "the killed node is back",
                0.0,
                f"{restarted.name}, process {restarted.pid}, caught up to entry {applied_index}; "
                f"the leader is {statistics.new_leader}",
            ),
            statistics.kill_to_back_ms,
        )

    async def _check_ready(self, *urls: str) -> None:
        for url in urls:
            try:
                async with self._session.get(f"{url}/readyz", timeout=aiohttp.ClientTimeout(2.0)) as response:
                    if response.status != 200:
                        raise DemoFailed(f"{url} is not ready: {(await response.json())['detail']}")
            except (aiohttp.ClientError, TimeoutError, OSError) as error:
                raise DemoFailed(f"{url} is not responding: {error or type(error).__name__}") from None

    def _print_next_steps(
        self, users_url: str, orders_url: str, email: str, password: str, user_id: int, order_id: int
    ) -> None:
        report = self._report
        statistics = self._report.statistics
        statistics.addresses = [f"{users_url}/docs", f"{orders_url}/docs"]
        cwd = Path.cwd()
        kvstore_command = _shell_path(Path(sys.executable).with_name("kvstore"))
        curl = r"curl -s -w '\n'"
        curl_with_token = f'{curl} -H "Authorization: Bearer $TOKEN"'
        new_key = "python3 -c 'import uuid; print(uuid.uuid4())'"
        print_tokens = (
            'import json, sys; print("TOKEN={access_token} ACCOUNT={account_token}".format(**json.load(sys.stdin)))'
        )
        credentials = msgspec.json.encode({"email": email, "password": password}).decode()
        statistics.commands = [
            f"cd {shlex.quote(str(cwd))}; export KVSTORE_URL={shlex.quote(self._orders_store.url(EXAMPLES_KEY))}",
            f"{kvstore_command} status",
            f"{kvstore_command} put {EXAMPLES_PREFIX.decode()}greeting hello",
            f"eval $(curl -s {users_url}/v1/sessions -H 'Content-Type: application/json' -d '{credentials}' | "
            f"python3 -c '{print_tokens}')",
            f'{curl} -H "Authorization: Bearer $ACCOUNT" {users_url}/user/{user_id}',
            f"{curl_with_token} {orders_url}/order/{order_id}",
            f'{curl_with_token} {orders_url}/v1/orders -H "Idempotency-Key: $({new_key})" '
            f'-H \'Content-Type: application/json\' -d \'{{"lines": [{{"sku": "{SKU}", "quantity": 1}}]}}\'',
            f"{_shell_path(Path(sys.executable).with_name('kvstore-shop'))} create-staff --email you@example.com",
        ]
        if shutil.which("curl") is None:  # Debian does not install it by default
            statistics.commands = [command for command in statistics.commands if "curl" not in command]
        report.print_markup()
        report.print_markup("[bold]To explore both APIs, open[/]")
        report.print_plain("  {} for users, and {} for orders".format(*statistics.addresses))
        report.print_markup(f"  To sign in, use {escape(email)} with the password {escape(password)}")
        report.print_markup()
        report.print_markup("[bold]To try the store and the shop from another terminal, paste[/]")
        for command in statistics.commands:
            report.print_plain(command)
        report.print_markup()
        if self._orders_store.url(EXAMPLES_KEY) != self._orders_store.endpoints:
            report.print_markup(f"That access key covers only keys that start with {EXAMPLES_PREFIX.decode()}.")
        dev = f"--dev {_shell_path(self._orders_store.directory)}"
        report.print_plain(f"To add or remove a node, run `{kvstore_command} join {dev}`, or `leave NAME {dev}`.")
        report.print_markup()


def _shell_path(path: Path) -> str:
    """Return a path as a shell word, relative to the working directory if it is inside it."""
    return shlex.quote(str(path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path))


async def _wait_for(report: Report, description: str, attempt: Callable[[], Awaitable[T]], timeout_s: float) -> T:
    """Retry `attempt` until it succeeds, and return its result. Raises `DemoFailed` after `timeout_s`."""
    started_at = last_reported_at = time.monotonic()
    is_announced = False
    while True:
        try:
            return await attempt()
        except (DemoFailed, kvstore.KvError) as error:
            now = time.monotonic()
            if now - started_at > timeout_s:
                raise DemoFailed(f"waited {timeout_s:g} s for {description}: {error}") from None
            if now - last_reported_at > _ERROR_REPORT_INTERVAL_S:
                last_reported_at = now
                report.print_waiting(f"{description}: {error}")
            elif not is_announced and now - started_at > _ANNOUNCE_WAIT_AFTER_S:
                is_announced = True
                report.print_waiting(description)
        await asyncio.sleep(_POLL_INTERVAL_S)


async def _has_access_keys(local_store: LocalStore) -> bool:
    async with kvstore.connect(local_store.url(ADMIN)) as store:
        return bool(await store.access_list())


async def _upload_product_image(session: aiohttp.ClientSession, orders_url: str, token: str) -> None:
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
    output = await _run_command("services", "audit", "--provider", PROVIDERS[0], SANDBOX_PSP_URL=psp_url, **stores)
    return output.decode().splitlines()[-1].removesuffix(".")


async def _run_command(package: str, command: str, *arguments: str, **variables: str) -> bytes:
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
        output = (out or err).decode()[:2000]
        raise DemoFailed(f"`python -m {package} {command}` exited with code {process.returncode}: {output}")
    return out


def _format_attempts(attempts: int) -> str:
    return "at the first attempt" if attempts == 1 else f"{attempts} attempts"
