"""Upgrades a busy shop from the last release to this one, and then to a test-only release that migrates every order."""

from __future__ import annotations

import asyncio
import math
import random
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated, Final

import aiohttp
import msgspec

import kvstore
from bench.rig.patience import until
from bench.rig.process import Process, python
from bench.rig.shop import SANDBOX_AUDIT_OPTION, WorkerProcess, sandbox_variables
from demo.seed.prices import INVOICING, TABLES
from demo.shoppers.accounts import open_accounts
from demo.shoppers.simulation import Options as ShoppersOptions
from demo.shoppers.simulation import Simulation, StaffCredentials
from services.shared.private_files import load_secret
from services.shared.problems import PROBLEMS
from tests.campaigns.chaos_shop.limited_release import verify_emails
from tests.campaigns.chaos_shop.provider import ProviderControl
from tests.campaigns.chaos_shop.restore import confirm_restore, refund_lost_payments, restore_cluster
from tests.campaigns.runner import Campaign, option, run_concurrently
from tests.campaigns.upgrade.deployment import (
    CURRENT,
    DECLINED_CARDS_OPTION,
    NEXT,
    PREVIOUS,
    UPGRADE_ORDER,
    Deployment,
    ProxyResolver,
    Release,
)
from tests.campaigns.upgrade.guest_links import GuestLinks
from tests.campaigns.upgrade.limited_release import BUYERS, LimitedSale
from tests.campaigns.upgrade.progress import (
    count_orders,
    read_position,
    wait_for_accounts_notice,
    wait_for_exit,
    wait_for_position,
    wait_for_unlocked_accounts,
)
from tests.campaigns.upgrade.visitors import SKU, Visitors

_STAFF: Final = StaffCredentials("staff@example.com", "upgrades need no secret")
_CUSTOMERS: Final = 2
_ORDERS_MIN: Final = 800  # leaves several batches of the migration after the halfway point
_EDIT_INTERVAL_S: Final = 0.2


class Options(msgspec.Struct, frozen=True, kw_only=True):
    seed: Annotated[int, option("determines what the API's shoppers do")] = 1
    shoppers: Annotated[int, option("the number of concurrent shoppers who use the API")] = 8


class ShopUpgrade(Campaign[Options]):
    title = "Upgrades and a rollback while the shop sells"

    _store: kvstore.Client
    _simulation: Simulation
    _limited_sale: LimitedSale
    _guest_links: GuestLinks

    def __init__(self, options: Options, out: Path) -> None:
        super().__init__(options, out)
        self._deployment = Deployment(self.path)
        self._shop = self._deployment.shop
        self._visitors = Visitors(self._deployment)
        self._backup = self.path / "halfway.backup"

    async def execute(self) -> None:
        deployment = self._deployment
        connector = aiohttp.TCPConnector(resolver=ProxyResolver(deployment), use_dns_cache=False, force_close=True)
        async with (
            aiohttp.ClientSession(connector=connector) as session,
            deployment.running(),
            deployment.cluster.client() as self._store,
        ):
            await self._open_shop(session)
            await self._sell_during(self._upgrade_twice)
            await self._audit(NEXT)
            await self._restore(session)
            await self._audit(NEXT)
            self._shop.check()
            assert not (exceptions := self._shop.logged_exceptions()), "\n".join(exceptions)

    def status(self) -> str:
        return f"{len(self._visitors.orders)} purchases in the pages"

    # --- the load -----------------------------------------------------------------------------------------------------

    async def _open_shop(self, session: aiohttp.ClientSession) -> None:
        await self._run(PREVIOUS, "create-staff", f"--email={_STAFF.email}", "--role=admin")
        self._simulation = self._new_simulation(session, extra_accounts=BUYERS)
        admin = self._simulation.staff_account
        await admin.sign_in()
        # The simulation would keep changing tables of its own, and with them the totals of open checkouts.
        await admin.request("PUT", "/v1/price-tables", body=TABLES)
        await admin.request("PUT", "/v1/invoicing", body=INVOICING)
        await admin.request("PUT", "/v1/products/{}", SKU, body={"name": SKU, "price": 2900, "currency": "EUR"})
        await admin.add_stock(SKU, 1_000_000)
        buyers = [self._simulation.accounts.pop() for _ in range(BUYERS)]
        await open_accounts(buyers)
        await verify_emails(self._deployment.cluster, buyers)
        self._limited_sale = LimitedSale(self._simulation)
        await self._limited_sale.start(buyers)

    def _new_simulation(self, session: aiohttp.ClientSession, extra_accounts: int = 0) -> Simulation:
        options = ShoppersOptions(
            users_urls=["http://users.shop.example"],
            orders_urls=["http://orders.shop.example"],
            seed=self.options.seed,
            shoppers=self.options.shoppers,
            accounts=4 + _CUSTOMERS + extra_accounts,
            hot_products=5,
            stock=10_000,
            packers=1,
            has_mixed_releases=True,
        )
        return Simulation(options, _STAFF, session)

    async def _sell_during(self, procedure: Callable[[], Awaitable[None]]) -> None:
        """Run a procedure while the pages and the API are in use, and check that nobody noticed."""
        simulation = self._simulation
        visitors = self._visitors
        await simulation.prepare()
        # Take these accounts from the simulation, which would report the orders that it did not place.
        emails = [simulation.accounts.pop().email for _ in range(_CUSTOMERS)]
        customers = [await visitors.sign_in(email, load_secret("SHOPPERS_PASSWORD")) for email in emails]
        staff = await visitors.sign_in(_STAFF.email, _STAFF.password)

        async def run_and_close() -> None:
            await procedure()
            simulation.close()
            visitors.is_open = False

        async with visitors.checking_orders(self._store):
            visitors.is_open = True
            await run_concurrently(simulation.run(math.inf), visitors.run(customers, staff), run_and_close())
        tally = simulation.tally
        failures = {code: count for code, count in tally.problems().items() if _is_failure(code)}
        assert not failures, f"the API's clients had to retry: {failures}"
        order_count = await simulation.read_back()
        assert not tally.error_count, "\n".join(tally.error_messages)
        self.log(f"API: {order_count} orders and {tally.requests} requests, none of which failed")
        self.log(f"pages: {len(visitors.orders)} purchases, each with exactly one order")

    # --- the operator -------------------------------------------------------------------------------------------------

    async def _upgrade_twice(self) -> None:
        self._guest_links = GuestLinks(self._deployment, self._visitors)
        await self._guest_links.collect()
        for old, new, finish in ((PREVIOUS, CURRENT, self._finish), (CURRENT, NEXT, self._interrupt_migration)):
            position = await read_position(self._store)
            await self._roll_out(new, UPGRADE_ORDER)
            await self._roll_out(old, UPGRADE_ORDER[::-1])
            await self._audit(old)
            await self._roll_out(new, UPGRADE_ORDER)
            assert await read_position(self._store) == position, "the position advanced before `finish-upgrade`"
            assert not (await count_orders(self._store)).converted, "orders were converted before `finish-upgrade`"
            if new == NEXT:
                await until(lambda: len(self._visitors.orders) >= _ORDERS_MIN)
            worker = WorkerProcess(self._deployment.cluster.endpoints, self.path, name="forgotten-worker")
            worker.environment |= sandbox_variables(self._shop.url("psp"))
            old.install(worker)
            async with worker:
                await run_concurrently(
                    finish(), self._run(new, "users", "finish-upgrade"), self._check_stops(worker, position.done)
                )
            await self._guest_links.check()
            self.log(f"finished the upgrade to {new.name}, and the guests' links from {PREVIOUS.name} still work")

    async def _roll_out(self, release: Release, programs: tuple[str, ...]) -> None:
        """Replace every process in turn, while one guest leaves a checkout open throughout."""
        guest = self._visitors.new_guest()
        await self._visitors.open_checkout(guest)
        for program in programs:
            for replica in self._deployment.replicas[program]:
                await self._deployment.replace(replica, release)
                await self._guest_links.check()
                if self._limited_sale.is_open:
                    await self._limited_sale.sell_one()
        await self._visitors.pay(guest)
        self.log(f"all processes run {release.name}; {self.status()}")

    async def _check_stops(self, worker: Process, known_steps: int) -> None:
        await wait_for_position(self._store, lambda position: position.done > known_steps)
        assert not worker.running, "new writes were enabled while the forgotten worker was running"
        assert "data_format_newer" in worker.log(), worker.describe()
        worker.log_path.unlink()
        self.log("a forgotten old worker stopped itself before new writes were enabled")

    async def _finish(self) -> None:
        await self._run(CURRENT, "orders", "finish-upgrade")
        await self._limited_sale.sell_one()
        units = await self._limited_sale.sell_out()
        self.log(f"the limited release of {PREVIOUS.name} sold its {units} units in order of arrival")

    async def _interrupt_migration(self) -> None:
        """Kill the migrating process halfway, take a backup, and wait for the services to complete the migration."""
        start = await read_position(self._store)
        half = (await count_orders(self._store)).unconverted // 2
        async with self._editing_old_orders():
            with self._command(NEXT, "orders", "finish-upgrade") as command:
                await wait_for_position(self._store, lambda position: position.done > start.done)
                # Payments after the backup must be refunded, which some of the simulation's cards never allow.
                self._simulation.close()
                halfway = await wait_for_position(self._store, lambda position: position.records >= half)
                command.kill()
            await self._store.backup(self._backup)
            counts = await count_orders(self._store)
            assert counts.unconverted, "the migration was not interrupted"
            self.log(f"killed the migrating process and took a backup: {counts}")
            await wait_for_position(self._store, lambda position: position.done > halfway.done)

    @asynccontextmanager
    async def _editing_old_orders(self) -> AsyncIterator[None]:
        """Keep changing existing orders during the block, and check that the migration overwrites no change."""
        admin = self._simulation.staff_account
        edits: dict[str, dict[str, str]] = {}
        is_done = False

        async def edit() -> None:
            while not is_done:
                order_id = random.choice(self._visitors.orders).removeprefix("/orders/")
                key = uuid.uuid4().hex
                edits[order_id] = {"edit": key}
                body = {"metadata": edits[order_id]}
                await admin.request("POST", "/v1/orders/{}/metadata", order_id, key=key, body=body)
                await asyncio.sleep(_EDIT_INTERVAL_S)

        async with asyncio.TaskGroup() as group:
            group.create_task(edit())
            yield
            is_done = True
        for order_id, metadata in edits.items():
            order = await admin.get("/v1/orders/{}", order_id)
            assert order["metadata"] == metadata, f"a change to order {order_id} was lost"

    async def _restore(self, session: aiohttp.ClientSession) -> None:
        """Restore the backup under the running services, and sell again as soon as they are ready."""

        async def recover() -> None:
            self.log(f"selling again: {await count_orders(self._store)}")
            admin = self._simulation.staff_account
            payments = await refund_lost_payments(admin, ProviderControl(session, self._shop.url("psp")))
            await wait_for_accounts_notice(admin)
            await confirm_restore(admin)
            self.log(f"refunded {len(payments)} lost payments, and confirmed the restore")
            await self._run(NEXT, "orders", "finish-upgrade")

        await restore_cluster(self._shop, self._backup)
        counts = await count_orders(self._store)
        assert counts.unconverted, "the backup is not from halfway"
        self.log(f"restored the backup: {counts}")
        for process in self._shop.services.values():
            await process.ready()
        await wait_for_unlocked_accounts(self._store)  # this ends the downtime
        self._simulation = self._new_simulation(session)  # the previous one remembers lost sessions and orders
        await self._sell_during(recover)

    async def _audit(self, release: Release) -> None:
        report = await self._run(release, "audit", DECLINED_CARDS_OPTION, SANDBOX_AUDIT_OPTION)
        self.log(f"the auditor of {release.name}: {report.splitlines()[-1]}")
        if release == NEXT:
            counts = await count_orders(self._store)
            assert not counts.unconverted, f"the migration has ended with {counts}"
            self.log(str(counts))

    def _command(self, release: Release, *arguments: str) -> Process:
        command = python("services", *arguments, f"--endpoints={self._deployment.cluster.endpoints}")
        environment = {**sandbox_variables(self._shop.url("psp")), "STAFF_PASSWORD": _STAFF.password}
        process = Process(self.path / f"{arguments[0]}-at-{self.now():.0f}-s.log", command, environment=environment)
        release.install(process)
        return process

    async def _run(self, release: Release, *arguments: str) -> str:
        """Run one of a release's commands, and return its output."""
        with self._command(release, *arguments) as command:
            await wait_for_exit(command)
            return command.log()


def _is_failure(code: str) -> bool:
    """Return whether a request's outcome is a network or server error, as opposed to an expected rejection."""
    return code not in PROBLEMS or PROBLEMS[code].status >= 500
