"""The order service with the sandbox provider and a worker, all in this process on one embedded store."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any

import aiohttp
import msgspec
from aiohttp import ClientResponse
from aiohttp.test_utils import TestServer, get_unused_port_socket

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from demo.sandbox import failures
from demo.sandbox.adapter import CARD, PAGE, QR_CODE, SandboxProvider
from demo.sandbox.process import sandbox
from services.admin.audit.run import audit
from services.orders.app import Settings
from services.orders.catalogue.catalogue import Catalogue
from services.orders.jobs import OrderJobs
from services.orders.providers.credit import StoreCredit
from services.orders.providers.loading import ProviderFactory
from services.orders.providers.offline import BankTransfer, CashOnDelivery
from services.orders.providers.provider import Ability, Method, Provider
from services.orders.records.orders import decode_order, order_key
from services.shared.emails.mailers import Mailer
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.records import encode, write
from services.shared.work import jobs
from services.shared.work.jobs import queue_of
from services.shared.work.worker import Worker
from tests.support.shop.programs import client_for
from tests.support.shop.psp import API_KEY, WEBHOOK_SECRET, psp_options
from tests.support.shop.shop import CREDIT_SECRETS, Person, Shop

ADDRESS = {"name": "Ada", "line1": "1 Street", "postal_code": "12345", "city": "Town", "country": "DE"}
_SHORT_TIMEOUT_S = 0.5
_HOLD_MS = 1000  # how long the sandbox simulates a timeout before it resets the connection; above `_SHORT_TIMEOUT_S`


async def revoke_worker_leases(store: kvstore.Client) -> None:
    """Free the partitions of workers that were running during a backup, instead of waiting for their long leases."""
    leases = {record.lease async for record in store.scan(prefix=queue_of(Service.ORDERS).workers_prefix)}
    for lease in leases - {0}:
        await store.revoke_lease(lease)


class PaidShop:
    """A `Shop` with payments. Start it with `async with PaidShop(store, tmp_path)`.

    Extra keyword arguments configure the sandbox's fault injection. `all_methods` adds the sandbox's hosted page and QR
    code, bank transfer, and cash on delivery. `worker` is the most recently started worker.

    The provider timeout and the workers' leases are too long to expire by chance. To test timeouts, call
    `shorten_provider_timeout`.
    """

    def __init__(
        self,
        store: kvstore.Client,
        path: Path,
        *,
        accounts_store: kvstore.Client | None = None,
        workers: int = 1,
        pay_within_s: float = 600.0,
        webhooks: bool = True,
        with_users: bool = False,
        all_methods: bool = False,
        with_credit: bool = False,
        declined_cards: int = 0,
        mailer: Mailer | None = None,
        erased_list: Path | None = None,
        extra_providers: Sequence[ProviderFactory] = (),
        **psp_settings: Any,
    ) -> None:
        self._store = store
        self._path = path
        self._workers = workers
        self._pay_within_s = pay_within_s
        self._webhooks = webhooks
        self._with_users = with_users
        self._accounts_store = accounts_store
        self._erased_list = erased_list
        self._psp_settings = failures.Settings(**{"hold_ms": _HOLD_MS, **psp_settings})
        self.mailer = mailer
        self._declined_cards = declined_cards
        self._extra_providers: list[ProviderFactory] = list(extra_providers)
        if all_methods:
            self._extra_providers += [partial(self.open_provider, method=method) for method in (PAGE, QR_CODE)]
            self._extra_providers += [lambda _: BankTransfer("IBAN DE00 1234"), lambda _: CashOnDelivery()]
        if with_credit:
            self._extra_providers.append(self.open_credit)
        self._stack = AsyncExitStack()
        self._worker_tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> PaidShop:
        async with AsyncExitStack() as stack:
            # Reserve the port now, because the provider needs the webhook URL before the service starts.
            listener = stack.enter_context(get_unused_port_socket("127.0.0.1"))
            url = f"http://127.0.0.1:{listener.getsockname()[1]}/v1/webhooks/sandbox" if self._webhooks else ""
            options = psp_options(self._path, webhook_url=url, settings=self._psp_settings)
            self.psp = TestServer(await stack.enter_async_context(sandbox(options)))
            await self.psp.start_server()
            stack.push_async_callback(self.psp.close)
            settings = Settings(
                providers=[self.open_provider, *self._extra_providers],
                pay_within_s=self._pay_within_s,
                mailer=self.mailer,
            )
            settings = msgspec.structs.replace(
                settings, declined_cards=self._declined_cards, return_origins=["https://shop.example"]
            )
            self.shop = Shop(
                self._store,
                accounts_store=self._accounts_store,
                with_users=self._with_users,
                orders_settings=settings,
                orders_socket=listener,
                erased_list=self._erased_list,
            )
            await stack.enter_async_context(self.shop)
            self.session = await stack.enter_async_context(aiohttp.ClientSession())
            self.provider = self.open_provider(self.session)
            # A separate client for reading the provider's ledger, because tests may replace `provider`.
            url = str(self.psp.make_url(""))
            self.books = SandboxProvider(self.session, url, API_KEY, [WEBHOOK_SECRET], timeout_s=PATIENCE_S)
            self.start_workers(self._workers)
            stack.push_async_callback(self.stop_workers)
            self.staff = await self.shop.staff()
            self.buyer = await self.shop.customer()
            self._stack = stack.pop_all()
        return self

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._stack.aclose()

    def open_provider(self, session: aiohttp.ClientSession, method: Method = CARD) -> Provider:
        return SandboxProvider(
            session, str(self.psp.make_url("")), API_KEY, [WEBHOOK_SECRET], timeout_s=PATIENCE_S, method=method
        )

    def open_credit(self, session: aiohttp.ClientSession) -> StoreCredit:
        return StoreCredit(session, str(self.shop.users.make_url("")), CREDIT_SECRETS.copy)

    async def shorten_provider_timeout(self) -> None:
        """Restart the workers with a timeout that the sandbox's delays exceed. Any other call may then time out too."""
        count = len(self._worker_tasks)
        await self.stop_workers()
        url = str(self.psp.make_url(""))
        self.provider = SandboxProvider(self.session, url, API_KEY, [WEBHOOK_SECRET], timeout_s=_SHORT_TIMEOUT_S)
        self.start_workers(count)

    def capture_separately(self) -> None:
        """Stop the provider from advertising immediate capture."""
        assert isinstance(self.provider, SandboxProvider)
        abilities = CARD.abilities - {Ability.CAPTURE_AT_ONCE}
        self.provider.method = msgspec.structs.replace(CARD, abilities=abilities)

    def start_worker(self, seed: int = 0) -> asyncio.Task[None]:
        store = client_for(self._store, "worker")
        order_jobs = OrderJobs(store, self.provider, *(factory(self.session) for factory in self._extra_providers))
        self.worker = Worker(
            store,
            queue_of(Service.ORDERS),
            order_jobs.handlers,
            lease_s=PATIENCE_S,
            stop_s=0,
            rng=random.Random(seed),
            on_dead_letter=order_jobs.on_dead_letter,
        )
        return asyncio.create_task(self.worker.run())

    def start_patient_worker(self) -> None:
        """Start a worker that calls the provider through `books`, even if the test has replaced `provider`."""
        self.provider = self.books
        self.start_workers(1)

    def start_workers(self, count: int) -> None:
        self._worker_tasks += [self.start_worker(number) for number in range(count)]

    async def stop_workers(self) -> None:
        for task in self._worker_tasks:
            task.cancel()
        if self._worker_tasks:
            await asyncio.wait(self._worker_tasks)
        self._worker_tasks = []

    async def post(self, person: Person, path: str, body: dict[str, Any] | None = None) -> ClientResponse:
        return await self.shop.orders.post(path, json=body, headers=person.command_headers())

    async def post_ok(self, person: Person, path: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
        response = await self.post(person, path, body)
        assert response.status in (200, 201), await response.text()
        result: dict[str, Any] = await response.json()
        return result

    async def put_ok(self, person: Person, path: str, body: dict[str, Any]) -> None:
        response = await self.shop.orders.put(path, json=body, headers=person.headers)
        assert response.ok, await response.text()

    async def get(self, path: str, person: Person | None = None) -> Any:
        response = await self.shop.orders.get(path, headers=(person or self.buyer).headers)
        assert response.status == 200, await response.text()
        return await response.json()

    async def place_order(
        self, lines: dict[str, int] | None = None, ship_to: dict[str, str] | None = ADDRESS
    ) -> dict[str, Any]:
        response = await self.shop.order(self.buyer, lines or {"cup": 2}, ship_to=ship_to)
        assert response.status == 201, await response.text()
        order: dict[str, Any] = await response.json()
        return order

    async def pay(self, order: dict[str, Any], token: str = "tok_ok", **fields: Any) -> dict[str, Any]:
        """Pay for an order as its buyer, or as staff if capture is manual."""
        payer = self.staff if fields.get("capture") == "manual" else self.buyer
        return await self.post_ok(payer, f"/v1/orders/{order['id']}/payments", {"token": token, **fields})

    async def place_paid_order(
        self, lines: dict[str, int] | None = None, ship_to: dict[str, str] | None = ADDRESS, token: str = "tok_ok"
    ) -> dict[str, Any]:
        order = await self.place_order(lines, ship_to)
        await self.pay(order, token)
        return await self.wait_for_order(order, payment_status="paid")

    async def start_bank_challenge(self, order: dict[str, Any]) -> dict[str, Any]:
        await self.pay(order, "tok_requires_action")
        return await self.wait_for_payment(order, "requires_action")

    async def answer_bank_challenge(self, payment: dict[str, Any], decision: str = "approve") -> None:
        form = {"decision": decision}
        async with self.session.post(payment["action_url"], data=form, allow_redirects=False) as response:
            assert response.status < 400, await response.text()

    async def wait_for_order(self, order: dict[str, Any], **expected: Any) -> dict[str, Any]:
        current: dict[str, Any] = {}

        async def matches() -> bool:
            current.update(await self.get(f"/v1/orders/{order['id']}"))
            return all(current[name] == value for name, value in expected.items())

        try:
            await until(matches, PATIENCE_S, f"an order with {expected}", poll_s=0.02)
        except AssertionError as error:
            raise AssertionError(f"{error}: {current}") from None
        return current

    async def expire_payment_deadline(self, order: dict[str, Any]) -> None:
        """Move the order's payment deadline to now, which avoids racing a short `pay_within_s`."""

        async def body(txn: kvstore.Transaction) -> None:
            record = await txn.get(order_key(int(order["id"])))
            assert record is not None
            txn.put(record.key, encode(msgspec.structs.replace(decode_order(record.value), expires_ms=now_ms())))
            write(txn, [jobs.put(Service.ORDERS, "expire", str(order["id"]))])

        await self._store.run_transaction(body)

    async def wait_for_payment(self, order: dict[str, Any], state: str, attempt: int = 1) -> dict[str, Any]:
        payment: dict[str, Any] = {}

        async def matches() -> bool:
            payment.update(await self.get(f"/v1/orders/{order['id']}/payments/{attempt}"))
            return bool(payment["state"] == state)

        await until(matches, PATIENCE_S, f"a payment in state {state}", poll_s=0.02)
        return payment

    async def stock_levels(self, sku: str) -> tuple[int, int, int]:
        """Return the units (on hand, reserved, allocated)."""
        level = (await Catalogue(self._store).stocks([sku], for_staff=True))[sku]
        return level.on_hand, level.reserved, level.allocated

    async def event_types(self, order: dict[str, Any]) -> list[str]:
        """Return the types of an order's events, oldest first."""
        page = await self.get(f"/v1/orders/{order['id']}/events?limit=100")
        return [event["type"] for event in reversed(page["data"])]

    async def attention_codes(self, order: dict[str, Any]) -> list[str]:
        return list((await self.get(f"/v1/orders/{order['id']}/details", self.staff))["attention_codes"])

    async def assert_audit_clean(self) -> None:
        report = await audit(self._store, self.books)
        assert report.is_clean, report.violations

    async def control_sandbox(self, action: str, body: dict[str, Any] | None = None, method: str = "POST") -> None:
        url = self.psp.make_url(f"/control/{action}")
        headers = {"Authorization": f"Bearer {API_KEY}"}
        async with self.session.request(method, url, json=body, headers=headers) as response:
            assert response.status == 200, await response.text()

    async def fail_refund(self) -> None:
        """Wait for a refund to reach the provider, then make it fail. There must be only one."""

        async def has_refund() -> bool:
            return bool(await self.books.refunds())

        await until(has_refund, PATIENCE_S, "a refund at the provider", poll_s=0.02)
        (refund,) = await self.books.refunds()
        await self.control_sandbox(f"refunds/{refund.id}/fail")

    async def charges(self) -> list[Any]:
        return [entry.charge for entry in await self.books.charges()]
