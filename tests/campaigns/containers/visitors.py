"""The owner and the customers, who reach the shop only through its proxy or Ingress."""

from __future__ import annotations

import secrets
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPException
from typing import Any, Final

import pyotp
from playwright.sync_api import expect

from bench.rig.patience import PATIENCE_S
from demo.shoppers.accounts import ADDRESS, order_body
from tests.campaigns.deployed_shop import (
    CUSTOMER,
    INTERNAL_PATHS,
    ORDERS,
    USERS,
    ProxyClient,
    browser_windows,
    fill_in_checkout,
    sign_in_to_back_office,
    submit_checkout,
)
from tests.services.pages.journeys import Person

OWNER_EMAIL: Final = "you@example.com"
PASSWORD: Final = "copper-lantern-23"
_SUBDOMAINS: Final = {USERS: "users.", ORDERS: "orders.", "": ""}  # by the prefix of a path
_RESOLVE_TO_LOOPBACK: Final = "--host-resolver-rules=MAP * 127.0.0.1"
_TOKEN_REFRESH_INTERVAL_S: Final = 300  # half of a token's lifetime


class Visitors(ProxyClient):
    """Clients of the shop. `orders` lists the ids of their API orders, and `failures` their failed requests."""

    _unavailable_statuses = (502, 503, 504)

    def __init__(self, domain: str, port: int) -> None:
        self.url = f"https://{domain}:{port}".removesuffix(":443")
        self.orders: list[int] = []
        self.failures: list[str] = []
        self._domain = domain
        self._port = port
        self._session: dict[str, str] = {}
        self._refresh_at = 0.0
        self._tls = ssl.create_default_context()
        self._tls.check_hostname, self._tls.verify_mode = False, ssl.CERT_NONE

    def _route(self, path: str) -> tuple[HTTPConnection, str]:
        prefix = next(filter(path.startswith, _SUBDOMAINS))
        host = _SUBDOMAINS[prefix] + self._domain
        connection = HTTPConnection(host, self._port)
        tcp_socket = socket.create_connection(("127.0.0.1", self._port), PATIENCE_S)
        connection.sock = self._tls.wrap_socket(tcp_socket, server_hostname=host)
        return connection, path.removeprefix(prefix)

    def call(self, method: str, path: str, body: Any = None, token: str = "", **headers: str) -> Any:
        """While the shop is unavailable, record each failure and retry with the same idempotency key."""
        headers["Idempotency-Key"] = secrets.token_hex(16)
        deadline_s = time.monotonic() + PATIENCE_S
        while True:
            try:
                return super().call(method, path, body, token, **headers)
            except (OSError, HTTPException) as error:
                self.failures.append(f"{time.strftime('%T')} {method} {path}: {error!r:.400}")
            assert time.monotonic() < deadline_s, self.failures[-1]
            time.sleep(0.5)

    @contextmanager
    def checking_out(self) -> Iterator[None]:
        """Fill in a guest's checkout form before the block, and submit it afterwards."""
        with browser_windows(self.url, 1, _RESOLVE_TO_LOOPBACK) as (guest,):
            fill_in_checkout(guest, "Cup")
            yield
            self.call("GET", "/readyz")  # Compose does not wait for the proxy
            submit_checkout(guest)

    def pay_for_first_order(self, products_csv: str) -> None:
        """Follow "The first order" from deploy.md in a browser."""
        self.call("GET", "/readyz")
        with browser_windows(self.url, 2, _RESOLVE_TO_LOOPBACK) as (owner, customer):
            _open_shop(owner, products_csv)
            fill_in_checkout(customer, "Cup")
            submit_checkout(customer)
            owner.page.goto("/staff/orders")
            owner.page.locator("main a[href^='/staff/orders/']").first.click()
            form = owner.expand("Mark as paid")
            owner.type({"Bank statement or receipt number": "1"}, form)
            form.locator("button", has_text="Mark as paid").click()
            customer.wait_for_text("#waits", "prepared for shipment")

    def check_internal_paths_are_hidden(self) -> None:
        for api, path in INTERNAL_PATHS:
            with self.send("POST", api + path, {}) as response:
                text = response.read().decode()
            assert response.status in (404, 503), (path, response.status, text)
            assert not text.startswith("{"), f"{path} reached the service: {text}"

    def request_password_reset(self) -> None:
        self.call("POST", f"{USERS}/v1/password-resets", {"email": CUSTOMER["email"]})

    def _token(self, kind: str) -> str:
        if time.monotonic() > self._refresh_at:
            self._session = self.start_session(CUSTOMER)
            self._refresh_at = time.monotonic() + _TOKEN_REFRESH_INTERVAL_S
        return self._session[f"{kind}_token"]

    def _buy(self) -> None:
        """Exercise every service. The order is cancelled, because unpaid orders per customer are limited."""
        self.call("GET", "/")
        self.call("GET", f"{USERS}/v1/users/me", token=self._token("account"))
        token = self._token("access")
        order = order_body({"cup": 1}, ship_to=ADDRESS)
        self.orders.append(self.call("POST", f"{ORDERS}/v1/orders", order, token)["id"])
        self.call("POST", f"{ORDERS}/v1/orders/{self.orders[-1]}/cancel", {"reason": "test"}, token)

    @contextmanager
    def buying(self) -> Iterator[None]:
        """Place orders throughout the block, and then check that none is lost."""
        done = threading.Event()

        def keep_buying() -> None:
            while not done.wait(1):  # think time
                self._buy()

        self._buy()
        self.failures.clear()
        with ThreadPoolExecutor() as pool:
            customer = pool.submit(keep_buying)
            try:
                yield
            finally:
                done.set()
            customer.result()
        self._buy()
        assert len(set(self.orders)) == len(self.orders)
        for order in self.orders:
            self.call("GET", f"{ORDERS}/v1/orders/{order}", token=self._token("access"))


def _open_shop(owner: Person, products_csv: str) -> None:
    page = owner.page
    sign_in_to_back_office(owner, {"Email": OWNER_EMAIL, "Password": PASSWORD})
    owner.type({"Password": PASSWORD})
    owner.press("Start setup")
    owner.type({"Authentication code": pyotp.TOTP(page.locator("#secret").inner_text().replace(" ", "")).now()})
    owner.press("Turn on")
    owner.press("Setup")
    owner.press("Import a file")
    file = {"name": "products.csv", "mimeType": "text/csv", "buffer": products_csv.encode()}
    page.get_by_label("CSV file").set_input_files(file)
    page.get_by_label("Price currency").select_option("EUR")
    owner.press("Import")
    expect(page.get_by_role("heading", name="Import complete")).to_be_visible()
    owner.press("Tax and shipping")
    page.get_by_label("Shop country").select_option("DE")
    owner.press("Save")
    _save(owner, "Add shipping rate", {"Price": "4.90"})
    _save(owner, "Add tax rate", {"Rate in percent": "19"})
    owner.press("Invoices")
    page.get_by_label("Country").select_option("DE", force=True)
    address = {"Full name": "Cups Ltd", "Street": "Am Markt 1", "Postal code": "10115", "City": "Berlin"}
    _save(owner, "Seller details", {**address, "VAT ID": "DE123456789"})


def _save(owner: Person, section: str, values: dict[str, str]) -> None:
    form = owner.expand(section)
    owner.type(values, form)
    with owner.page.expect_response(lambda response: response.request.method == "POST"):
        form.locator("button", has_text="Save").click()
    expect(form.locator("button", has_text="Save")).to_be_hidden()
