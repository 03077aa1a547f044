"""Payments and emails complete although one machine cannot deliver them. Run with `-rP` to see the delays."""

from __future__ import annotations

import asyncio
import math
import ssl
from collections.abc import AsyncIterator, Awaitable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from time import monotonic
from urllib.parse import urlsplit

import aiohttp
import pytest

import kvstore
from bench.rig.cluster import free_ports, until
from bench.rig.shop import SANDBOX_AUDIT_OPTION, Shop, command, sandbox_variables
from demo.shoppers.accounts import ADDRESS, VALID_CARD, Account
from demo.shoppers.command import create_staff_account
from demo.shoppers.simulation import Options, Simulation
from kvstore import unstable
from services.shared.store.owners import Service
from services.shared.work.jobs import EMAIL_JOB, queue_of
from tests.campaigns.chaos.proxy import Listener, Proxy
from tests.campaigns.chaos_shop.books import find_double_charges
from tests.campaigns.chaos_shop.cut_off import CutOff, away_revision, cut_off_machine
from tests.campaigns.chaos_shop.provider import ProviderControl
from tests.campaigns.chaos_shop.shop import open_shop
from tests.campaigns.runner import run_concurrently
from tests.support.fakes.mail_server import EmailServer
from tests.support.fakes.pki import Pki

pytestmark = pytest.mark.slow

COMPLETE_WITHIN_S = 180.0
PROMPT_S = 15.0
ORDER_INTERVAL_S = 1.0  # light enough that delays come from the fault, not from the CPU
POLL_INTERVAL_S = 0.5
MAIL_OUTAGE_S = 60.0  # long enough for every sender to fail repeatedly


@dataclass
class Period:
    start: float
    end: float = math.inf


def longest_s(periods: list[Period], cut_at: float = math.inf) -> float:
    return max((min(period.end, cut_at, monotonic()) - period.start for period in periods), default=0.0)


class Timeline:
    """Records when customers waited for one queue's jobs, and when one of its workers was away."""

    def __init__(self, name: str, queue: unstable.Queue) -> None:
        self._name = name
        self._queue = queue
        self.waits: list[Period] = []
        self.absences: list[Period] = []

    async def record_wait(self, completion: Awaitable[None]) -> None:
        wait = Period(monotonic())
        self.waits.append(wait)
        await completion
        wait.end = monotonic()

    async def record_absences(self, store: kvstore.Client) -> None:
        while True:
            if revision := await away_revision(store, self._queue):
                absence = Period(monotonic())
                self.absences.append(absence)
                while await away_revision(store, self._queue) == revision:  # a return can be shorter than a poll
                    await asyncio.sleep(POLL_INTERVAL_S)
                absence.end = monotonic()
            await asyncio.sleep(POLL_INTERVAL_S)

    def longest_wait_during_s(self, absence: Period) -> float:
        return longest_s([wait for wait in self.waits if absence.start <= wait.start < absence.end], absence.end)

    def report(self) -> None:
        print(f"{len(self.waits)} {self._name}: longest wait {longest_s(self.waits):.1f} s")
        joined_at = min((wait.start for wait in self.waits), default=0.0)
        for absence in self.absences:
            affected = [wait for wait in self.waits if wait.start < absence.start and wait.end > joined_at]
            print(f"  present for {absence.start - joined_at:.0f} s: longest wait {longest_s(affected):.1f} s")
            print(f"  away for {longest_s([absence]):.0f} s: longest wait {self.longest_wait_during_s(absence):.1f} s")
            joined_at = absence.end


class Customers:
    def __init__(self, simulation: Simulation, mail_server: EmailServer) -> None:
        self._simulation = simulation
        self._mail_server = mail_server
        self.payments = Timeline("payments", queue_of(Service.ORDERS))
        self.emails = Timeline("emails", queue_of(Service.ORDERS, EMAIL_JOB))

    async def buy_during(self, scenario: Awaitable[None]) -> None:
        """Place orders until `scenario` ends, then wait until each is paid and confirmed by email."""

        async def arrive() -> None:
            while True:
                for account in self._simulation.accounts:
                    purchases.create_task(self._buy(account))
                    await asyncio.sleep(ORDER_INTERVAL_S)

        try:
            async with asyncio.TaskGroup() as purchases:
                await run_concurrently(scenario, background=[arrive()])
        finally:
            self.payments.report()
            self.emails.report()

    async def _buy(self, account: Account) -> None:
        lines = {self._simulation.skus[0]: 1}
        order = await account.place_order(lines, ship_to=ADDRESS, contact={"email": account.email}, payment=VALID_CARD)
        is_paid = partial(account.is_paid, order["id"])

        async def has_email() -> bool:
            # Raw headers, because parsing each subject on every poll would saturate a core.
            return any(order["number"] in dict(mail.raw_items())["Subject"] for _, mail in self._mail_server.mails)

        await self.payments.record_wait(until(is_paid, COMPLETE_WITHIN_S, "a payment", POLL_INTERVAL_S))
        await self.emails.record_wait(until(has_email, COMPLETE_WITHIN_S, "an email", POLL_INTERVAL_S))


@asynccontextmanager
async def audited_shop(
    path: Path, mail_server: EmailServer, machines: int, **environment: str
) -> AsyncIterator[tuple[Shop, Customers]]:
    """Start a shop, and check its books and logs after the block."""
    async with open_shop(
        path, pay_within_minutes=30, seed=1, rates={}, shares_cluster=True, machines=machines,
        email_url=mail_server.url, environment=environment,
    ) as shop:  # fmt: skip
        endpoints = shop.clusters[Service.ORDERS].endpoints
        options = Options(
            users_urls=[shop.url("users")], orders_urls=[shop.url("orders 1")], accounts=10, hot_products=1, stock=1000
        )
        async with Simulation.open(options, await create_staff_account(endpoints)) as simulation:
            yield shop, Customers(simulation, mail_server)
        async with aiohttp.ClientSession() as session:
            assert not await find_double_charges([ProviderControl(session, shop.url("psp")).books])
        code, output = await command(
            "audit", "--declined-cards=1000", "--endpoints", endpoints, SANDBOX_AUDIT_OPTION,
            **sandbox_variables(shop.url("psp")),
        )  # fmt: skip
        assert code == 0, output
        assert (shop.unexpected_exits(), shop.logged_exceptions()) == ([], [])


@pytest.mark.parametrize("fault", CutOff, ids=lambda fault: fault.name.lower())
@pytest.mark.parametrize("machines", [2, 3])
async def test_others_take_over_from_cut_off_machine(tmp_path: Path, pki: Pki, machines: int, fault: CutOff) -> None:
    files = pki.files("proxy")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)  # the shop only logs in over TLS
    tls.load_cert_chain(files.certificate, files.key)
    async with (
        EmailServer.open(tls, starts_tls=True) as mail_server,
        audited_shop(tmp_path, mail_server, machines, SSL_CERT_FILE=files.ca) as (shop, customers),
        shop.clusters[Service.ORDERS].client() as store,
        cut_off_machine(shop, fault),
    ):
        timelines = (customers.payments, customers.emails)

        async def has_left_twice() -> bool:
            return all(len(timeline.absences) >= 2 for timeline in timelines)

        scenario = until(has_left_twice, 2 * COMPLETE_WITHIN_S, "the machine to return and leave", POLL_INTERVAL_S)
        await run_concurrently(
            customers.buy_during(scenario), background=[timeline.record_absences(store) for timeline in timelines]
        )
    payments = customers.payments
    assert longest_s(payments.absences[:1]) > PROMPT_S, "too short an absence to reveal a late payment"
    assert max(map(payments.longest_wait_during_s, payments.absences)) < PROMPT_S
    assert bool(mail_server.logins) is (fault is CutOff.REVOKED)


async def test_orders_are_paid_promptly_during_total_mail_outage(tmp_path: Path) -> None:
    async with EmailServer.open() as mail_server, AsyncExitStack() as stack:
        # `is_down` fails only after the recipient is named, which is never a reason to step aside.
        (closed_port,) = free_ports(1)
        server_port = urlsplit(mail_server.url).port
        assert server_port is not None
        mail_url = mail_server.url.replace(str(server_port), str(closed_port))
        proxy = Proxy()
        stack.push_async_callback(proxy.close)

        async def outage() -> None:
            await asyncio.sleep(MAIL_OUTAGE_S)
            assert not mail_server.mails
            await proxy.open(Listener("mail", closed_port, server_port, for_peers=False))

        async with audited_shop(tmp_path, mail_server, machines=2, MAIL_URL=mail_url) as (_, customers):
            await customers.buy_during(outage())
    assert longest_s(customers.payments.waits) < PROMPT_S
