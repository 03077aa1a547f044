"""The user and order services, running in-process on one or two embedded stores."""

from __future__ import annotations

import asyncio
import io
import itertools
import socket
import time
import uuid
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any

import jwt
import msgspec
from aiohttp import ClientResponse, web
from aiohttp.test_utils import TestClient, TestServer, get_unused_port_socket
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

import kvstore
from bench.rig.patience import PATIENCE_S
from demo.sandbox.adapter import open_sandbox
from services.orders.app import Settings as OrdersSettings
from services.orders.app import create_app as create_orders
from services.orders.checkout.unpaid_budget import BUDGET_KEY, StoredBudget
from services.orders.records.products import decode_item, item_key, on_hand_key, reserved_key
from services.orders.records.stock import read_in_flight
from services.shared.auth.public_keys import COPY_KEY
from services.shared.auth.tokens import ISSUER, TOKEN_TTL_S, Audience, Role
from services.shared.emails.mailers import EmailMessage
from services.shared.events.delivery import Delivery
from services.shared.events.signatures import new_secret
from services.shared.http.client_addresses import PROXIES, Proxies
from services.shared.http.limits import Allowance
from services.shared.store.audit_log import OPERATOR, AuditLog
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.records import encode, write
from services.shared.telemetry.logs import AccessLog
from services.users.accounts.accounts import assign_role
from services.users.app import create_app as create_users
from services.users.audit_log import Action
from services.users.authentication.credentials import read_user, write_user
from services.users.authentication.passwords import Passwords
from services.users.authentication.signing_keys import SigningKey, SigningKeys
from services.users.erasure.erased_list import ErasedList
from services.users.orders_service import ORDERS, orders_subscriber
from services.users.records import EVENTS, Session, session_key
from services.users.service import Settings, UserService
from tests.support.shop.programs import client_for

PASSWORD = "correct horse battery staple"
_EVENTS_SECRET = new_secret()
CREDIT_SECRETS = [new_secret()]
# Start above the small ids that tests hard-code for other users.
_user_ids = itertools.count(1_000_001)

UNLIMITED_BUDGET = kvstore.Put(BUDGET_KEY, encode(StoredBudget(100, 10**9, 10**9)))  # for tests with many unpaid orders


@dataclass(frozen=True, slots=True)
class Person:
    id: int
    email: str
    token: str
    account_token: str = ""

    @property
    def account_headers(self) -> dict[str, str]:
        """Headers for the user service. Use `headers` for the order service."""
        return {"Authorization": f"Bearer {self.account_token}"}

    @property
    def headers(self) -> dict[str, str]:
        return {"Authorization": f"Bearer {self.token}"}

    def command_headers(self, key: str | None = None) -> dict[str, str]:
        """Return `headers` plus an Idempotency-Key (random by default) and `If-Match: *`."""
        return {**self.headers, "Idempotency-Key": key or uuid.uuid4().hex, "If-Match": "*"}


class Clock:
    """The user service's clock: real time plus `ahead_s`. Call `stop` to freeze it in timing-sensitive tests."""

    def __init__(self) -> None:
        self.ahead_s = 0.0
        self._stopped_ms: int | None = None

    def stop(self) -> None:
        self._stopped_ms = now_ms()

    def now_ms(self) -> int:
        return (now_ms() if self._stopped_ms is None else self._stopped_ms) + int(self.ahead_s * 1000)


class Outbox:
    """A mailer that records emails, after failing the next `failures` attempts."""

    def __init__(self) -> None:
        self.mails: list[EmailMessage] = []
        self.failures = 0
        self._mail_arrived = asyncio.Event()

    async def send(self, mail: EmailMessage) -> None:
        if self.failures > 0:
            self.failures -= 1
            raise OSError("the mail server is down")
        self.mails.append(mail)
        self._mail_arrived.set()

    async def next(self, kind: str) -> EmailMessage:
        """Wait for an email of this kind, then remove and return the oldest one."""
        async with asyncio.timeout(PATIENCE_S):
            while True:
                for message in self.mails:
                    if message.kind == kind:
                        self.mails.remove(message)
                        return message
                self._mail_arrived.clear()
                await self._mail_arrived.wait()


def _server(app: web.Application, listener: socket.socket | None) -> TestServer:
    return TestServer(app, socket_factory=lambda *_: listener) if listener is not None else TestServer(app)


class Shop:
    """Both services, each using its own access key if the store has any (see `programs.py`).

    `customer`, `staff` and `admin` return users with tokens but no accounts, which is enough for orders and avoids
    hashing a password. Staff also get a session, which the user service requires for changes. Use `register` to create
    a real account.
    """

    def __init__(
        self,
        store: kvstore.Client,
        *,
        accounts_store: kvstore.Client | None = None,
        with_users: bool = True,
        notifies_orders: bool = True,
        orders_settings: OrdersSettings | None = None,
        orders_socket: socket.socket | None = None,
        allowance: Allowance | None = None,
        requires_second_factor: bool = False,
        erased_list: Path | None = None,
    ) -> None:
        """Create the services without starting them.

        `accounts_store` gives the user service a separate store, and `allowance` is also passed to that service. With
        `notifies_orders=False`, it sends no events to the order service.
        """
        self.store = store
        self.accounts_store = accounts_store or store
        self.users_store, self.orders_store = client_for(self.accounts_store, "users"), client_for(store, "orders")
        self._with_users = with_users
        self._key: SigningKey | None = None
        self.clock = Clock()
        self.outbox = Outbox()
        self._access_lines = io.BytesIO()
        self._access_log = AccessLog("tests", self._access_lines)
        orders_socket = orders_socket or get_unused_port_socket("127.0.0.1")
        self.secrets = [_EVENTS_SECRET]
        """The secrets that sign the user service's events for the order service."""
        orders_settings = orders_settings or OrdersSettings()
        providers = orders_settings.providers or (open_sandbox,)
        orders_settings = msgspec.structs.replace(orders_settings, providers=providers, users_secrets=self.secrets.copy)
        orders_url = f"http://127.0.0.1:{orders_socket.getsockname()[1]}"
        subscriber = orders_subscriber(orders_url, self.secrets.copy)
        settings = Settings(
            requires_second_factor=requires_second_factor,
            mailer=self.outbox,
            orders_url=orders_url if notifies_orders else "",
            allowance=allowance,
            subscribers=(subscriber,) if notifies_orders else (),
            orders_secrets=self.secrets.copy,
            erased_list=erased_list,
            credit_secrets=CREDIT_SECRETS.copy,
            clock_ms=self.clock.now_ms,
        )
        self._delivery = Delivery(self.accounts_store, EVENTS, (subscriber,))
        users = create_users(self.users_store, self._access_log, settings=settings)
        users_socket = get_unused_port_socket("127.0.0.1") if with_users else None
        users[PROXIES] = Proxies(["127.0.0.1"])  # lets tests choose the client address
        self.users: TestClient[Any, Any] = TestClient(_server(users, users_socket))
        if users_socket is not None:
            users_url = f"http://127.0.0.1:{users_socket.getsockname()[1]}"
            orders_settings = msgspec.structs.replace(orders_settings, users_url=users_url)
        orders = create_orders(self.orders_store, self._access_log, settings=orders_settings)
        orders[PROXIES] = Proxies(["127.0.0.1"])
        self.orders: TestClient[Any, Any] = TestClient(_server(orders, orders_socket))

    async def signing_key(self) -> SigningKey:
        """Return the token signing key. Without a user service, also install its public key for the order service."""
        if self._key is None:
            self._key = await (
                SigningKeys(self.accounts_store).current() if self._with_users else trusted_key(self.store)
            )
        return self._key

    async def __aenter__(self) -> Shop:
        async with AsyncExitStack() as cleanup:
            cleanup.push_async_exit(self)
            if self._with_users:
                await self.users.start_server()
            await self.orders.start_server()
            cleanup.pop_all()
        return self

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.users.close()
        await self.orders.close()
        self._access_log.flush()

    async def wait_for_user_events(self) -> None:
        """Wait until the order service has acknowledged all of the user service's events."""
        assert await self._delivery.wait_acknowledged(ORDERS, None, PATIENCE_S)

    def access_log(self) -> bytes:
        self._access_log.flush()
        return self._access_lines.getvalue()

    async def customer(self, *, is_verified: bool = True) -> Person:
        return await self._person(Role.CUSTOMER, is_verified)

    async def staff(self) -> Person:
        return await self._person(Role.STAFF)

    async def admin(self) -> Person:
        return await self._person(Role.ADMIN)

    async def _person(self, role: Role, is_verified: bool = True) -> Person:
        user_id = next(_user_ids)
        session = "" if role is Role.CUSTOMER else uuid.uuid4().hex
        if session:
            await self.accounts_store.put(session_key(user_id, session), blank_session(user_id, session))
        sign = partial((await self.signing_key()).sign, user_id, role, session)
        email = f"{role}{user_id}@example.com"
        return Person(user_id, email, sign(email=email, is_email_verified=is_verified), sign(Audience.USERS))

    async def register(self, role: Role = Role.CUSTOMER) -> Person:
        email = f"customer{next(_user_ids)}@example.com"
        body = {"email": email, "password": PASSWORD, "name": "Ada", "age": 36}
        response = await self.users.post("/v1/users", json=body)
        assert response.status == 201, await response.text()
        if role is not Role.CUSTOMER:
            await self.confirm_account((await response.json())["id"], role)
        return await self.sign_in(email)

    async def confirm_account(self, user_id: int, role: Role = Role.CUSTOMER) -> None:
        """Confirm an account's email address and set its role, as an operator would."""

        async def body(txn: kvstore.Transaction) -> None:
            before = (await read_user(self.accounts_store, txn, user_id)).user
            user = await assign_role(txn, before, role)
            await write_user(self.accounts_store, txn, msgspec.structs.replace(user, is_password_from_email_owner=True))
            if role is not before.role:
                audit = AuditLog(self.accounts_store, Service.USERS)
                details = {"from": before.role, "to": role}
                write(txn, await audit.puts(Action.ROLE_CHANGED, OPERATOR, user_id, details, actor=0))

        await self.accounts_store.run_transaction(body)

    async def sign_in(self, email: str, password: str = PASSWORD) -> Person:
        response = await self.users.post("/v1/sessions", json={"email": email, "password": password})
        assert response.status == 201, await response.text()
        session = await response.json()
        return Person(session["user_id"], email, session["access_token"], session["account_token"])

    async def stock(self, staff: Person, sku: str, quantity: int, price: int = 1250, currency: str = "EUR") -> None:
        product = {"name": f"A {sku}", "price": price, "currency": currency}
        response = await self.orders.put(f"/v1/products/{sku}", json=product, headers=staff.headers)
        assert response.status in (200, 201), await response.text()
        if quantity:
            body = {"delta": quantity, "reason": "received"}
            response = await self.orders.post(f"/v1/products/{sku}/stock", json=body, headers=staff.command_headers())
            assert response.status == 201, await response.text()

    async def order(
        self, buyer: Person, lines: dict[str, int], key: str | None = None, ship_to: dict[str, str] | None = None
    ) -> ClientResponse:
        body: dict[str, Any] = {"lines": [{"sku": sku, "quantity": quantity} for sku, quantity in lines.items()]}
        if ship_to is not None:
            body["ship_to"] = ship_to
        return await self.orders.post("/v1/orders", json=body, headers=buyer.command_headers(key))

    async def product_id(self, sku: str) -> int:
        record = await self.store.get(item_key(sku))
        assert record is not None, sku
        return decode_item(record.value).product_id

    async def on_hand(self, sku: str) -> int:
        return await self._read_counter(on_hand_key(sku))

    async def reserved(self, sku: str) -> int:
        """Return the reserved units as staff see them, including those in flight."""
        return await self._read_counter(reserved_key(sku)) + (await read_in_flight(self.store, 0))[sku]

    async def _read_counter(self, key: bytes) -> int:
        record = await self.store.get(key)
        return 0 if record is None else int(record.value)


def bearer_header(key: SigningKey, *, typ: str = "JWT", **overrides: Any) -> str:
    """Return an Authorization header with an admin token. Override a claim with None to omit it."""
    now = int(time.time())
    claims = {"iss": ISSUER, "aud": "services", "sub": "7", "role": "admin", "iat": now, "exp": now + TOKEN_TTL_S}
    claims = {name: value for name, value in {**claims, **overrides}.items() if value is not None}
    private = Ed25519PrivateKey.from_private_bytes(key.secret)
    return "Bearer " + jwt.encode(claims, jwt.Key.load(private, "EdDSA"), headers={"kid": key.kid, "typ": typ})


async def trusted_key(store: kvstore.Client) -> SigningKey:
    """Return a signing key that the order service on `store` trusts, without running a user service."""
    keys = SigningKeys(store)
    await store.put(COPY_KEY, encode(await keys.published()))
    return await keys.current()


async def sync_erased_list(store: kvstore.Client, list_path: Path) -> None:
    """Synchronise the store with the list of erased accounts, as the user service does periodically."""
    with closing(Passwords()) as passwords:
        service = UserService(store, passwords, Settings())
        await ErasedList(store, service.erasure, service.sessions, list_path).sync()


def stable_headers(response: ClientResponse) -> dict[str, str]:
    return {name: value for name, value in response.headers.items() if name.lower() not in ("x-request-id", "date")}


async def problem(response: ClientResponse, status: int, code: str) -> dict[str, Any]:
    """Assert that `response` is a well-formed problem with this status and code, and return its body."""
    body = await response.text()
    assert response.status == status, body
    assert response.content_type == "application/problem+json", body
    details: dict[str, Any] = await response.json(content_type=None)
    assert details["code"] == code, body
    assert details["status"] == status
    assert details["type"] == f"/problems/{code}"
    assert details["title"]
    assert details["detail"]
    assert details["instance"] == response.url.path
    assert details["request_id"]
    assert isinstance(details["retryable"], bool)
    assert isinstance(details["errors"], list)
    assert all(error["code"] and error["message"] and isinstance(error["pointer"], str) for error in details["errors"])
    return details


def blank_session(user_id: int, session_id: str) -> bytes:
    """Return the record of a session that has no refresh token and no personal data."""
    return encode(Session(session_id, user_id, 0, 0, 0, "", "", "", "", ""))
