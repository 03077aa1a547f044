"""Runs shoppers through kills, outages, slow links and provider failures, then checks that the shop is consistent."""

from __future__ import annotations

import asyncio
import itertools
import math
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import aiohttp
import msgspec

import kvstore
from bench.rig.cluster import Cluster, run_command, until
from bench.rig.shop import (
    SANDBOX_AUDIT_OPTION,
    Shop,
    node_names,
    sandbox_variables,
)
from demo.shoppers.accounts import open_accounts
from demo.shoppers.client import Refused
from demo.shoppers.command import ShoppersReport, build_report, create_staff_account
from demo.shoppers.simulation import Options as ShoppersOptions
from demo.shoppers.simulation import Simulation
from services.admin.audit.credit import CreditBooks
from services.admin.audit.findings import Findings
from services.admin.audit.view import View
from services.contracts.shop import Budget
from services.orders.jobs import DEAD_LETTER_REASONS
from services.orders.providers.provider import Books
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.campaigns.chaos.cluster import ProxiedCluster
from tests.campaigns.chaos_shop import books, stripe_adapter
from tests.campaigns.chaos_shop.cut_off import CutOff, away_revision, cut_off_machine
from tests.campaigns.chaos_shop.departing_users import DepartingUsers
from tests.campaigns.chaos_shop.emails import lost_emails
from tests.campaigns.chaos_shop.kills import SERVICE_ROUND, STORE_ROUND, Kill, KillContext, kill_schedule
from tests.campaigns.chaos_shop.late_events import LateEvents, fast_forward_reconciliation
from tests.campaigns.chaos_shop.limited_release import ReleaseBuyers, verify_emails
from tests.campaigns.chaos_shop.outages import OUTAGES, REQUIRED_WORK, Outage, OutageResult, schedule
from tests.campaigns.chaos_shop.provider import RATES, ProviderControl
from tests.campaigns.chaos_shop.restore import restore_orders
from tests.campaigns.chaos_shop.scenarios import FULL_COVERAGE_MINUTES, count_release_outcomes, count_scenarios
from tests.campaigns.chaos_shop.shop import open_shop
from tests.campaigns.chaos_shop.slow_links import SLOW_LINK_DURATION_S, SLOW_LINKS, slow_links_to
from tests.campaigns.chaos_shop.stripe_server import RATES as STRIPE_RATES
from tests.campaigns.chaos_shop.stripe_server import FailingStripe
from tests.campaigns.runner import (
    Campaign,
    Criterion,
    Violation,
    checking,
    format_duration,
    option,
    run_concurrently,
    table,
)
from tests.support.fakes.fake_stripe import API_KEY, WEBHOOK_SECRET
from tests.support.fakes.mail_server import SMTP_OK, EmailServer

# A job that keeps failing backs off for five minutes, and may then enqueue further jobs.
IDLE_TIMEOUT_S = 420.0
CONFIRM_TIMEOUT_S = 60.0
AUDIT_TIMEOUT_S = 300.0
HEAL_TIMEOUT_S = 20.0
# Allows for a killed user service's job claims to expire (5 s), for delivery backoff (5 s), and for each process to
# notice the revocation (10 s).
PROPAGATION_TIMEOUT_S = 60.0
# The minimum rates that a campaign must reach.
ORDERS_PER_MINUTE = 200
KILLS_PER_MINUTE = 5
FAILURES_PER_MINUTE = 2
REVOCATIONS_PER_MINUTE = 10
RELEASE_OUTCOMES_PER_MINUTE = 3
# If too few orders were placed, the run is extended by up to this factor. A busy machine once fell 19% short.
_OVERTIME_FACTOR = 1.5
_EMAIL_FAILURE_RATE = 0.1  # the fraction of emails that get a temporary SMTP error
_MAIL_DOWNTIME_FRACTION = 0.05  # of the campaign's duration
_SLOW_LINK_INTERVAL_S = 100  # in ten minutes, each kind occurs once in each cluster
_STEP_ASIDE_TIMEOUT_S = 60.0  # several provider timeouts, and an election
_AWAY_S = 15.0  # longer than a provider timeout, so that the other worker inherits the unanswered payments
_EXAMPLES_MAX = 20
# The default budget suits a small shop. It would suppress most emails about unpaid orders, making them look lost.
_EMAIL_BUDGET = msgspec.to_builtins(Budget(emails_per_hour=100_000))

Stores = dict[Service, kvstore.Client]


class Options(msgspec.Struct, frozen=True, kw_only=True):
    minutes: Annotated[float, option("how long to inject faults")] = 10.0
    seed: Annotated[int, option("determines what shoppers do and which processes are killed")] = 1
    shoppers: Annotated[int, option("the number of concurrent shoppers")] = 200
    has_outages: bool = True
    has_slow_links: bool = True
    accounts: int = 50
    hot_products: int = 20
    stock: int = 20
    restock_s: float = 0.5
    """The interval between restocks, chosen so that demand exceeds supply."""
    think_s: float = 6.0
    """A shopper's think time after viewing a product. On two cores, this leaves enough CPU for restarts."""
    shopper_timeout_s: float = 20.0
    service_kill_interval_s: float = 6.0
    """The mean delay between service kills. `store_kill_interval_s` is the same for store nodes."""
    store_kill_interval_s: float = 12.0
    pay_within_minutes: float = 0.75
    final_order_count: int = 50
    """The number of orders that must be confirmed after the last fault."""


class Statistics(msgspec.Struct, kw_only=True):
    """The measurements that are written to `report.json`."""

    kills: dict[str, int] = {}
    outages: list[OutageResult] = []
    revocations_propagated: dict[str, int] = {}
    revocations_pending: int = 0
    max_propagation_s: float = 0.0
    failures: dict[str, int] = {}
    scenario_counts: dict[str, int] = {}
    release_counts: dict[str, int] = {}
    net_totals: dict[str, tuple[int, int]] = {}
    dead_letters: dict[str, int] = {}
    time_to_idle_s: float = 0.0
    final_orders_confirmed: int = 0
    shoppers: ShoppersReport | None = None
    audit: Any = None
    fault_duration_s: float = 0.0
    duration_s: float = 0.0


class World(NamedTuple):
    """The shop and everything it interacts with. `store` is the order service's store."""

    shop: Shop
    store: kvstore.Client
    simulation: Simulation
    departing_users: DepartingUsers
    provider: ProviderControl
    stripe: FailingStripe
    late_events: LateEvents
    mail_server: EmailServer
    release_buyers: ReleaseBuyers


class ShopChaos(Campaign[Options]):
    title = "The shop under faults"

    def __init__(self, options: Options, out: Path) -> None:
        super().__init__(options, out)
        self.stats = Statistics()
        self.simulation: Simulation | None = None
        self._kills_min = int(KILLS_PER_MINUTE * options.minutes)
        self._orders_min = int(ORDERS_PER_MINUTE * options.minutes)
        self._kill_schedule_locks = (asyncio.Lock(), asyncio.Lock())  # an outage holds both
        self._slow_link_counts = dict.fromkeys(SLOW_LINKS, 0) if options.has_slow_links else {}
        self._cut_off_counts: dict[str, int] = {}

    @property
    def processes_killed(self) -> int:
        return sum(self.stats.kills.values())

    async def execute(self) -> None:
        options = self.options
        async with (
            aiohttp.ClientSession() as session,
            EmailServer.open() as mail_server,
            FailingStripe.open(session, options.seed) as stripe,
            open_shop(
                self.path,
                pay_within_minutes=options.pay_within_minutes,
                seed=options.seed,
                rates=RATES,
                cluster_type=ProxiedCluster if options.has_slow_links else Cluster,
                email_url=mail_server.url,
                extra_providers=[stripe_adapter.NAME],
                environment=_stripe_environment(stripe),
            ) as shop,
            shop.clusters[Service.ORDERS].client() as store,
        ):
            provider = ProviderControl(session, shop.url("psp"))
            rng = random.Random(options.seed)
            mail_server.rcpt_reply = lambda: "451 try again later" if rng.random() < _EMAIL_FAILURE_RATE else SMTP_OK
            shopper_options = self._shopper_options(shop)
            staff = await create_staff_account(shop.clusters[Service.USERS].endpoints)
            stripe.shop_urls = shopper_options.orders_urls
            with self.collecting("a service returned a wrong response"):
                async with Simulation.open(shopper_options, staff) as simulation:
                    self.simulation = simulation
                    await simulation.staff_account.request("PUT", "/v1/shop/unpaid-budget", body=_EMAIL_BUDGET)
                    release_buyers = ReleaseBuyers(simulation)
                    await open_accounts(release_buyers.accounts)
                    await verify_emails(shop.clusters[Service.USERS], simulation.accounts + release_buyers.accounts)
                    await release_buyers.start_release()
                    departing_users = DepartingUsers(
                        session, shop.url("users"), shopper_options.orders_urls, simulation.tally, options.seed
                    )
                    late_events = LateEvents(store, provider, stripe, simulation.ledger, options.seed)
                    world = World(
                        shop,
                        store,
                        simulation,
                        departing_users,
                        provider,
                        stripe,
                        late_events,
                        mail_server,
                        release_buyers,
                    )
                    self.started_at = time.monotonic()
                    await run_concurrently(
                        self._run_faults(world), background=[departing_users.watch(store), late_events.run()]
                    )
                    mail_server.rcpt_reply = lambda: SMTP_OK
                    await run_concurrently(self._run_final_checks(world), background=[departing_users.watch(store)])
                    await self._check_emails(store, mail_server)
            self.stats.duration_s = self.now()
            self._check_processes(shop)
            if stripe.violations:
                self.add_violation("the fake Stripe recorded errors", "\n".join(stripe.violations[:_EXAMPLES_MAX]))

    def _shopper_options(self, shop: Shop) -> ShoppersOptions:
        options = self.options
        return ShoppersOptions(
            users_urls=[shop.url("users")],
            orders_urls=[shop.url("orders 1"), shop.url("orders 2")],
            shoppers=options.shoppers,
            minutes=options.minutes,
            seed=options.seed,
            accounts=options.accounts,
            hot_products=options.hot_products,
            stock=options.stock,
            restock_s=options.restock_s,
            packers=4,
            think_s=options.think_s,
            patience_s=options.shopper_timeout_s,
        )

    # --- faults -------------------------------------------------------------------------------------------------------

    async def _run_faults(self, world: World) -> None:
        options = self.options
        shop = world.shop
        simulation = world.simulation
        departing_users = world.departing_users
        provider = world.provider
        self.log(f"starting {options.shoppers} shoppers and fault injection")
        duration_s = 60 * options.minutes
        kill_schedules = (
            kill_schedule(options.seed, SERVICE_ROUND, options.service_kill_interval_s),
            kill_schedule(options.seed, STORE_ROUND, options.store_kill_interval_s),
        )
        faults = [
            self._run_kills(shop, provider, kills, lock, duration_s)
            for kills, lock in zip(kill_schedules, self._kill_schedule_locks, strict=True)
        ]
        faults.append(self._email_outage(world.mail_server, duration_s))
        if options.has_slow_links:
            faults.append(self._run_slow_links(shop, duration_s))
        if options.has_outages:
            faults.append(
                self._run_outages(shop, lambda: _count_sales(simulation) + departing_users.counts, duration_s)
            )
            faults.append(self._run_cut_offs(shop, world.store, duration_s))

        async def close_after_faults() -> None:
            """Stop the shoppers only after the last fault, which may be late on a busy machine."""
            await run_concurrently(*faults)
            simulation.close()

        await run_concurrently(
            simulation.run(math.inf),
            departing_users.run(simulation),
            world.release_buyers.run(),
            close_after_faults(),
            background=[provider.watch()],
        )
        await provider.poll()
        self.stats.failures = provider.counts
        self.stats.fault_duration_s = self.now()

    async def _run_kills(
        self, shop: Shop, provider: ProviderControl, kills: Iterator[Kill], lock: asyncio.Lock, duration_s: float
    ) -> None:
        """Run one kill schedule, restarting each killed process. Raises `Violation`.

        Restarts are slow on a busy machine, so this runs past `duration_s` if there are too few kills or orders.
        """

        def remaining_s() -> float:
            assert self.simulation is not None
            deadline = (
                duration_s if len(self.simulation.ledger.orders) >= self._orders_min else _OVERTIME_FACTOR * duration_s
            )
            return deadline - self.now() if self.processes_killed >= self._kills_min else math.inf

        for kill in kills:
            await asyncio.sleep(max(0.0, min(kill.delay_s, remaining_s())))
            async with lock:
                if remaining_s() <= 0:
                    return
                await self._kill(shop, provider, kill)

    async def _kill(self, shop: Shop, provider: ProviderControl, kill: Kill) -> None:
        if exited := shop.unexpected_exits():
            raise Violation("a process exited unexpectedly", ", ".join(exited))
        target = kill.target.name
        kill_counts = self.stats.kills
        with checking(f"a killed process did not restart ({target})"):
            service = kill.rng.choice(list(Service))
            leader = await shop.leader(service)
            followers = [name for name in node_names(service) if name != leader]
            names = kill.target.victims(KillContext(leader, followers, kill.rng))
            if "psp" in names:
                await provider.before_kill()
            killed_at = self.now()
            shop.kill(*names)
            kill_counts[target] = kill_counts.get(target, 0) + len(names)
            await asyncio.sleep(kill.down_s)
            await shop.start(*names)
            if "psp" in names:
                await provider.reseed(kill.rng.getrandbits(32))
        self.log(f"killed {target} ({', '.join(names)}), restarted after {self.now() - killed_at:.1f} s")

    async def _run_slow_links(self, shop: Shop, duration_s: float) -> None:
        """Slow the links to one follower at a time. No node is killed meanwhile, so that a healthy majority remains."""
        rng = random.Random(f"{self.options.seed} slow links")
        faults = zip(itertools.cycle(Service), itertools.cycle(rng.sample(list(SLOW_LINKS), len(SLOW_LINKS))))
        _, store_lock = self._kill_schedule_locks
        for start_s in range(_SLOW_LINK_INTERVAL_S // 10, int(duration_s), _SLOW_LINK_INTERVAL_S):
            service, fault = next(faults)
            cluster = shop.clusters[service]
            assert isinstance(cluster, ProxiedCluster)
            await asyncio.sleep(start_s - self.now())
            async with store_lock:
                with checking(f"a node did not catch up ({fault})"):
                    leader = await cluster.wait_until_healthy()
                    follower = rng.choice([name for name in cluster.nodes if name != leader])
                    self.log(f"{fault} ({follower} of {service})")
                    async with slow_links_to(cluster, follower, SLOW_LINKS[fault]):
                        await asyncio.sleep(SLOW_LINK_DURATION_S)
                    await cluster.wait_until_healthy()
            self._slow_link_counts[fault] += 1

    async def _run_cut_offs(self, shop: Shop, store: kvstore.Client, duration_s: float) -> None:
        """Cut one machine off in each way. No service is killed meanwhile, because it would forget its failures."""
        service_lock, _ = self._kill_schedule_locks
        is_away = partial(away_revision, store, jobs.queue_of(Service.ORDERS))
        for number, fault in enumerate(CutOff):
            await asyncio.sleep((number + 0.75) * duration_s / len(OUTAGES) - self.now())  # between two outages
            async with service_lock:
                self.log(f"a machine is cut off by {fault}")
                with checking(f"a machine that was cut off did not restart or step aside ({fault})"):
                    async with cut_off_machine(shop, fault):
                        await until(is_away, _STEP_ASIDE_TIMEOUT_S, "its worker to step aside", poll_s=0.25)
                        self.log("its worker has stepped aside")
                        await asyncio.sleep(_AWAY_S)
            self._cut_off_counts[f"a worker steps aside after {fault}"] = 1

    async def _run_outages(self, shop: Shop, count_work: Callable[[], Counter[str]], duration_s: float) -> None:
        for outage, start_s, down_s in schedule(self.options.seed, duration_s):
            await asyncio.sleep(start_s - self.now())
            async with self._kill_schedule_locks[0], self._kill_schedule_locks[1]:
                with checking(f"a killed process did not restart (outage of {outage.name})"):
                    await self._run_outage(shop, outage, down_s, count_work)

    async def _run_outage(
        self, shop: Shop, outage: Outage, down_s: float, count_work: Callable[[], Counter[str]]
    ) -> None:
        async def measure_half() -> dict[str, int]:
            before = count_work()
            await asyncio.sleep(down_s / 2)
            return {kind: count_work()[kind] - before[kind] for kind in REQUIRED_WORK[outage.service]}

        self.log(f"{outage.name} is down")
        shop.kill(*outage.victims)
        before = await measure_half()
        shop.kill(*outage.survivors)
        await shop.start(*outage.survivors)
        result = OutageResult(outage.name, down_s / 2, before, await measure_half())
        self.stats.outages.append(result)
        await shop.start(*outage.victims)
        self.log(f"{outage.name} is back up. Completed during the outage: {result}")

    async def _email_outage(self, mail_server: EmailServer, duration_s: float) -> None:
        """Take the mail server down until a delivery has failed, which may take a while if the shop is down too."""
        await asyncio.sleep(duration_s / 2 - self.now())
        self.log("the mail server is down")
        mail_server.is_down = True
        await asyncio.sleep(_MAIL_DOWNTIME_FRACTION * duration_s)

        async def has_failed_delivery() -> bool:
            return mail_server.aborted_deliveries > 0

        with suppress(AssertionError):  # the report lists this scenario as not covered
            await until(has_failed_delivery, duration_s / 2, "a delivery to fail during the mail outage", poll_s=0.25)
        mail_server.is_down = False
        self.log(f"the mail server is back up after {mail_server.aborted_deliveries} failed deliveries")

    async def _check_revocations(self, departing_users: DepartingUsers) -> None:

        async def all_propagated() -> bool:
            return not departing_users.pending

        with suppress(AssertionError):  # reported in detail below
            await until(all_propagated, PROPAGATION_TIMEOUT_S, "all revocations to reach the order service")
        stats = self.stats
        stats.revocations_propagated, stats.revocations_pending = (
            dict(departing_users.propagated),
            len(departing_users.pending),
        )
        stats.max_propagation_s = departing_users.longest_delay_s
        if departing_users.pending:
            self.add_violation(
                "user events did not reach the order service",
                str([revocation.markers for revocation in departing_users.pending][:_EXAMPLES_MAX]),
            )

    # --- final checks -------------------------------------------------------------------------------------------------

    async def _run_final_checks(self, world: World) -> None:
        shop, store, simulation, departing_users, provider, stripe, late_events, mail_server, release_buyers = world
        self.log("faults finished; waiting for pending jobs")
        healed_at = self.now()
        stripe.rates = {}
        await self._heal(provider)
        async with shop.clusters[Service.USERS].client() as accounts_store:
            stores = {Service.USERS: accounts_store, Service.ORDERS: store}
            await self._wait_until_idle(stores, world)
            self.stats.time_to_idle_s = self.now() - healed_at
            self.log(
                f"idle after {self.stats.time_to_idle_s:.0f} s; placing {self.options.final_order_count} more orders"
            )
            self.stats.final_orders_confirmed = await self._place_final_orders(simulation)
            self.log("running reconciliation early, to find payments whose webhooks were lost")
            with checking("reconciliation did not finish"):
                await fast_forward_reconciliation(store, IDLE_TIMEOUT_S)
            await self._wait_until_idle(stores, world)
            await late_events.refund_duplicate_payments()
            await self._wait_until_idle(stores, world)
            self.log("reading back everything that was acknowledged")
            read_back = await simulation.read_back()
            await release_buyers.read_back()
            self.stats.shoppers = build_report(simulation, self.now(), read_back)
            restore_counts: dict[str, int] = {}
            if self.options.has_outages:
                self.log("wiping the orders cluster and restoring an older backup")
                restore_counts = await restore_orders(shop, simulation, provider, self.path / "orders.backup")
                await self._wait_until_idle(stores, world)
            all_books: list[Books] = [
                provider.books,
                stripe.provider(),
                CreditBooks(View(accounts_store, 0, Findings())),
            ]
            if double_charged := await books.find_double_charges(all_books, late_events.refunded_duplicates):
                self.add_violation("paid twice", f"orders {double_charged[:_EXAMPLES_MAX]}")
            self.stats.net_totals = await books.net_totals(store, all_books)
            self.stats.scenario_counts = await count_scenarios(store, simulation.tally.outcomes) | {
                "an order is put on hold": len(late_events.holds),
                "a customer waits for a limited release": self.stats.shoppers.problems.get("release_waiting", 0),
                **restore_counts,
                **self._slow_link_counts,
                **self._cut_off_counts,
                "a late payment causes a double charge": len(late_events.refunded_duplicates),
                **{failure: stripe.counts[failure] for failure in STRIPE_RATES},
                "an email arrives": len(mail_server.mails),
                "an email is sent while the mail server is down": mail_server.aborted_deliveries,
            }
            self.stats.release_counts = await count_release_outcomes(store, self.stats.shoppers.problems)
            self.stats.dead_letters = await _count_dead_letters(stores)
        unknown_reasons = sorted(set(self.stats.dead_letters) - set(DEAD_LETTER_REASONS))
        if unknown_reasons:
            self.add_violation("unknown dead-letter reason", ", ".join(unknown_reasons))
        await self._check_revocations(departing_users)
        self.log("running the auditor")
        self.stats.audit = await self._audit(shop, stripe)
        with checking("replicas differ"):
            await run_concurrently(*(cluster.converged() for cluster in shop.clusters.values()))

    async def _check_emails(self, store: kvstore.Client, mail_server: EmailServer) -> None:
        expected, lost = 0, list[str]()

        async def all_delivered() -> bool:
            nonlocal expected, lost
            expected, lost = await lost_emails(store, mail_server)
            return not lost

        with suppress(AssertionError):  # reported in detail below
            await until(all_delivered, IDLE_TIMEOUT_S, "all emails to arrive", poll_s=1.0)
        self.log(f"{expected - len(lost)} of {expected} order emails arrived")
        if lost:
            self.add_violation("emails were lost", f"{len(lost)} lost, including {lost[:_EXAMPLES_MAX]}")

    async def _heal(self, provider: ProviderControl) -> None:
        try:
            async with asyncio.timeout(HEAL_TIMEOUT_S):
                while True:
                    with suppress(aiohttp.ClientError, OSError):
                        await provider.heal()
                        return
                    await asyncio.sleep(0.2)
        except TimeoutError:
            raise Violation("the provider did not recover", f"waited {HEAL_TIMEOUT_S:g} s") from None

    async def _wait_until_idle(self, stores: Stores, world: World) -> None:
        """Wait for all due jobs and webhooks. Jobs scheduled for later, such as order expiry, may remain."""

        async def is_idle() -> bool:
            has_webhooks = await world.provider.poll() != 0 or bool(world.stripe.deliveries)
            return not has_webhooks and not await pending_jobs(stores) and await world.provider.poll() == 0

        try:
            await until(is_idle, IDLE_TIMEOUT_S, "due jobs and webhooks to finish", poll_s=0.25)
        except AssertionError as error:
            remaining = (await pending_jobs(stores))[:_EXAMPLES_MAX]
            raise Violation("jobs are still due", f"{error}: {remaining}") from None

    async def _place_final_orders(self, simulation: Simulation) -> int:
        """Place and pay orders from each account in turn, and return how many were confirmed."""
        staff = simulation.staff_account
        skus = simulation.skus
        for sku in skus:
            await staff.add_stock(sku, self.options.final_order_count)
        confirmed = await asyncio.gather(
            *(self._place_final_order(simulation, number) for number in range(self.options.final_order_count))
        )
        missing = confirmed.count(False)
        if missing:
            self.add_violation(
                "orders are not confirmed", f"{missing} of {len(confirmed)}, placed after the last fault"
            )
        return confirmed.count(True)

    async def _place_final_order(self, simulation: Simulation, number: int) -> bool:
        account = simulation.accounts[number % len(simulation.accounts)]
        lines = {simulation.skus[number % len(simulation.skus)]: 1}
        placement = simulation.ledger.record_request(account, lines)
        tracked = simulation.ledger.record_order(placement, await account.place_order(lines))
        await account.pay(tracked.id)

        async def is_confirmed() -> bool:
            snapshot = tracked.snapshot()
            current = await account.get("/v1/orders/{}", tracked.id)
            simulation.ledger.check_order(tracked, snapshot, current)
            return bool(current["state"] == "confirmed" and current["payment_status"] == "paid")

        try:
            await until(is_confirmed, CONFIRM_TIMEOUT_S, "the order to be confirmed", poll_s=0.1)
        except (AssertionError, Refused):
            return False
        return True

    async def _audit(self, shop: Shop, stripe: FailingStripe) -> Any:
        try:
            code, out, err = await run_command(
                "audit", "--declined-cards=1000", "--json", "--endpoints", shop.clusters[Service.ORDERS].endpoints,
                "--users-endpoints", shop.clusters[Service.USERS].endpoints, SANDBOX_AUDIT_OPTION,
                "--provider", stripe_adapter.NAME,
                main="services", within_s=AUDIT_TIMEOUT_S,
                environment={**_stripe_environment(stripe), **sandbox_variables(shop.url("psp"))},
            )  # fmt: skip
        except TimeoutError:
            raise Violation("the auditor timed out", f"waited {AUDIT_TIMEOUT_S:g} s") from None
        if code not in (0, 1):
            raise Violation("the auditor failed to run", err[-2000:])
        report = msgspec.json.decode(out)
        if code:
            examples = [str(violation) for violation in report["violations"][:_EXAMPLES_MAX]]
            self.add_violation("the auditor found violations", f"{report['counts']}\n" + "\n".join(examples))
        if undelivered := report["checked"]["events on their way"]:
            self.add_violation(
                "user events did not reach the order service", f"the auditor found {undelivered} undelivered events"
            )
        return report

    def _check_processes(self, shop: Shop) -> None:
        """Record shopper errors, unexpected exits and logged exceptions, even if the campaign ended early."""
        tally = self.simulation.tally if self.simulation is not None else None
        if tally is not None and tally.error_count:
            text = f"{tally.error_count} in total, starting with:\n" + "\n".join(tally.error_messages[:_EXAMPLES_MAX])
            self.add_violation("shoppers encountered errors", text)
        if exited := shop.unexpected_exits():
            self.add_violation("a process exited unexpectedly", ", ".join(exited))
        if exceptions := shop.logged_exceptions():
            text = f"{len(exceptions)} in total, starting with:\n" + "\n".join(exceptions[:_EXAMPLES_MAX])
            self.add_violation("exceptions in the services' logs", text)

    # --- reporting ----------------------------------------------------------------------------------------------------

    def status(self) -> str:
        simulation = self.simulation
        orders, errors = (len(simulation.ledger.orders), simulation.tally.error_count) if simulation else (0, 0)
        duration = format_duration(60 * self.options.minutes)
        return f"of {duration}  {orders} orders  {self.processes_killed} kills  {errors} errors"

    def pass_criteria(self) -> list[Criterion]:
        minutes = self.options.minutes
        stats = self.stats
        orders = stats.shoppers.orders_placed if stats.shoppers is not None else 0
        rarest_failure = min(stats.failures, key=lambda kind: stats.failures[kind], default="")
        rarest_count = stats.failures.get(rarest_failure, 0)
        orders_min = self._orders_min
        kills_min = self._kills_min
        failures_min = int(FAILURES_PER_MINUTE * minutes)
        final_orders_min = self.options.final_order_count
        violated_rules = {violation.rule for violation in self.violations}
        dead_letters = ", ".join(f"{count} × {code}" for code, count in stats.dead_letters.items()) or "none"
        visit_summary = "not read back"
        is_error_free = False
        audit_summary = "not audited"
        is_clean = False
        if (shoppers := stats.shoppers) is not None:
            visit_summary = (
                f"{shoppers.visits} visits, {shoppers.requests} requests, {shoppers.orders_read_back} orders read"
            )
            is_error_free = not shoppers.errors
        if (audit := stats.audit) is not None:
            audit_summary = f"{audit['checks']} checks of " + ", ".join(
                f"{n} {kind}" for kind, n in audit["checked"].items()
            )
            is_clean = bool(audit["is_clean"])
        revocations_min = max(1, int(REVOCATIONS_PER_MINUTE * minutes))
        propagated = {kind: stats.revocations_propagated.get(kind, 0) for kind in ("erasures", "ended sessions")}
        release_min = int(RELEASE_OUTCOMES_PER_MINUTE * minutes) if minutes >= FULL_COVERAGE_MINUTES else 0
        uncovered = [kind for kind, count in stats.scenario_counts.items() if not count]
        coverage = f"{len(stats.scenario_counts) - len(uncovered)} of {len(stats.scenario_counts)}" + "".join(
            f"; missing: {kind}" for kind in uncovered
        )
        return [
            *(map(self._outage_criterion, OUTAGES) if self.options.has_outages else ()),
            Criterion(
                f"all erasures and sign-outs reach the order service, at least {revocations_min} of each",
                f"{' and '.join(f'{count} {kind}' for kind, count in propagated.items())} within "
                f"{stats.max_propagation_s:.0f} s, {stats.revocations_pending} missing",
                min(propagated.values()) >= revocations_min and not stats.revocations_pending,
            ),
            Criterion(f"at least {orders_min} orders", str(orders), orders >= orders_min),
            Criterion(
                f"orders for the limited release have each outcome at least {release_min} times",
                ", ".join(f"{count} {outcome}" for outcome, count in stats.release_counts.items()),
                bool(stats.release_counts) and min(stats.release_counts.values()) >= release_min,
            ),
            Criterion(f"at least {kills_min} kills", str(self.processes_killed), self.processes_killed >= kills_min),
            Criterion(
                f"each provider failure occurs at least {failures_min} times",
                f"{rarest_count} × {rarest_failure} (the rarest of {len(stats.failures)} failure types)",
                rarest_count >= failures_min and bool(rarest_failure),
            ),
            Criterion(
                f"{final_orders_min} orders confirmed after the last fault",
                str(stats.final_orders_confirmed),
                stats.final_orders_confirmed >= final_orders_min,
            ),
            Criterion("shoppers had no errors, and nothing acknowledged is lost", visit_summary, is_error_free),
            Criterion(
                "dead letters have known reasons", dead_letters, "unknown dead-letter reason" not in violated_rules
            ),
            Criterion(
                "idle after the last fault", f"{stats.time_to_idle_s:.0f} s", "jobs are still due" not in violated_rules
            ),
            Criterion("the audit is clean", audit_summary, is_clean),
            Criterion(
                "no order is paid twice", "according to the providers' books", "paid twice" not in violated_rules
            ),
            Criterion(
                "the export's totals match each provider's books",
                ", ".join(
                    f"{name}: {ours} cents exported, {theirs} at the provider"
                    for name, (ours, theirs) in stats.net_totals.items()
                ),
                bool(stats.net_totals) and all(ours == theirs for ours, theirs in stats.net_totals.values()),
            ),
            Criterion(
                f"every scenario occurs, if the campaign lasts at least {FULL_COVERAGE_MINUTES:g} minutes",
                coverage,
                bool(stats.scenario_counts) and not (uncovered and minutes >= FULL_COVERAGE_MINUTES),
            ),
        ]

    def _outage_criterion(self, outage: Outage) -> Criterion:
        results = [result for result in self.stats.outages if result.name == outage.name]
        return Criterion(
            f"{'sales' if outage.service is Service.USERS else 'sign-ins'} continue while {outage.name} is down",
            "; ".join(map(str, results)) or "no outage",
            bool(results) and all(result.kept_working for result in results),
        )

    def statistics(self) -> Statistics:
        return self.stats

    def details(self) -> list[str]:
        stats = self.stats
        lines = table("Kills (SIGKILL), by process", "killed | processes", sorted(stats.kills.items()))
        lines += table("Scenarios", "scenario | count", stats.scenario_counts.items())
        lines += table("Provider failures", "failure | count (lower bound)", stats.failures.items())
        if (shoppers := stats.shoppers) is not None:
            lines += table("Visits", "outcome | count", shoppers.outcomes.items())
            lines += table("Error responses", "code | count", shoppers.problems.items())
            rows = [
                (f"`{row.endpoint}`", row.requests, f"{row.p50_ms:.1f}", f"{row.p99_ms:.0f}", f"{row.longest_ms:.0f}")
                for row in shoppers.endpoints
            ]
            lines += table("Latencies, faults included", "endpoint | requests | p50 ms | p99 ms | longest ms", rows)
        return lines + super().details()


def _stripe_environment(stripe: FailingStripe) -> dict[str, str]:
    return stripe_adapter.environment(stripe.url, API_KEY, WEBHOOK_SECRET)


def _count_sales(simulation: Simulation) -> Counter[str]:
    orders = simulation.ledger.orders.values()
    return Counter(
        {
            "orders placed": len(orders),
            "orders paid": sum(order.captured > 0 for order in orders),
            "shipments": sum(kind == "shipment" for order in orders for kind, _ in order.states),
        }
    )


async def pending_jobs(stores: Stores) -> list[str]:
    """Describe each job that is due, running or awaiting a retry."""
    now = now_ms()
    pending = []
    for service, store in stores.items():
        async for record in store.scan(prefix=jobs.queue_of(service).jobs_prefix):
            job = jobs.queue_of(service).read(record)
            assert job is not None, f"{record.key!r} is not a job"
            if job.due_ms <= now or job.attempt:
                pending.append(f"{job.kind} {job.subject}, attempt {job.attempt} [{job.code}]")
    return pending


async def _count_dead_letters(stores: Stores) -> dict[str, int]:
    counts: Counter[str] = Counter()
    for service, store in stores.items():
        async for record in store.scan(prefix=jobs.queue_of(service).parked_prefix):
            counts[jobs.queue_of(service).read_parked(record).code] += 1
    return dict(counts)
