"""The owner and the customers, who reach the shop only through its proxy or Ingress."""

from __future__ import annotations

import json
import re
import secrets
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException
from typing import Any, Final

import pyotp
from playwright.sync_api import expect, sync_playwright

from bench.rig.patience import PATIENCE_S
from services.contracts.credit import REQUESTS_PATH
from services.contracts.events import INBOX_PATH
from services.contracts.users import ERASED_CONTACTS_PATH
from tests.services.pages.journeys import Person
from tests.support.browser import find_chromium

OWNER_EMAIL: Final = "you@example.com"
PASSWORD: Final = "copper-lantern-23"
_ADDRESS: Final = {"name": "Ada", "line1": "Gartenweg 12", "postal_code": "10115", "city": "Berlin", "country": "DE"}
_TOKEN_REFRESH_INTERVAL_S: Final = 300  # half of a token's lifetime


class Visitors:
    """Clients of the shop. `orders` lists the ids of their API orders, and `failures` their failed requests."""

    def __init__(self, domain: str, port: int) -> None:
        self.url = f"https://{domain}:{port}".removesuffix(":443")
        self.orders: list[int] = []
        self.failures: list[str] = []
        self._domain = domain
        self._port = port
        self._account = {"email": "bob@example.com", "password": "marble-orchard-31"}
        self._session: dict[str, str] = {}
        self._refresh_at = 0.0
        self._tls = ssl.create_default_context()
        self._tls.check_hostname, self._tls.verify_mode = False, ssl.CERT_NONE

    def _send(self, service: str, method: str, path: str, body: Any, headers: dict[str, str]) -> tuple[int, str]:
        """Return the status and the body, or 0 and the error."""
        host = f"{service}.{self._domain}".removeprefix("pages.")
        try:
            with closing(HTTPConnection(host, self._port)) as connection:
                tcp_socket = socket.create_connection(("127.0.0.1", self._port), PATIENCE_S)
                connection.sock = self._tls.wrap_socket(tcp_socket, server_hostname=host)
                connection.request(method, path, None if body is None else json.dumps(body), headers)
                response = connection.getresponse()
                return response.status, response.read().decode()
        except (OSError, HTTPException) as error:
            return 0, repr(error)

    def call(self, service: str, method: str, path: str, body: Any = None, token: str = "") -> str:
        """Return the response's body. While the shop is unavailable, retry with the same idempotency key."""
        headers = {"Content-Type": "application/json", "Idempotency-Key": secrets.token_hex(16)}
        headers |= {"Authorization": f"Bearer {token}"} if token else {}
        deadline_s = time.monotonic() + PATIENCE_S
        while True:
            status, text = self._send(service, method, path, body, headers)
            if 200 <= status < 300:
                return text
            self.failures.append(f"{time.strftime('%T')} {method} {service}{path}: {status} {text[:300]}")
            assert status in (0, 502, 503, 504), self.failures[-1]
            assert time.monotonic() < deadline_s, self.failures[-1]
            time.sleep(0.5)

    @contextmanager
    def _browser_windows(self, count: int) -> Iterator[list[Person]]:
        """Yield people who share no cookies."""
        expect.set_options(timeout=PATIENCE_S * 1000)
        options = ["--host-resolver-rules=MAP * 127.0.0.1"]
        with (
            sync_playwright() as driver,
            driver.chromium.launch(executable_path=find_chromium(), args=options) as browser,
        ):
            pages = [
                browser.new_page(base_url=self.url, locale="en-GB", ignore_https_errors=True) for _ in range(count)
            ]
            for page in pages:
                page.set_default_timeout(PATIENCE_S * 1000)
            yield [Person(page) for page in pages]

    @contextmanager
    def checking_out(self) -> Iterator[None]:
        """Fill in a guest's checkout form before the block, and submit it afterwards."""
        with self._browser_windows(1) as (guest,):
            _fill_in_checkout(guest)
            yield
            self.call("pages", "GET", "/readyz")  # Compose does not wait for the proxy
            _submit_checkout(guest)

    def pay_for_first_order(self, products_csv: str) -> None:
        """Follow "The first order" from deploy.md in a browser."""
        self.call("pages", "GET", "/readyz")
        with self._browser_windows(2) as (owner, customer):
            _open_shop(owner, products_csv)
            _fill_in_checkout(customer)
            _submit_checkout(customer)
            owner.page.goto("/staff/orders")
            owner.page.locator("main a[href^='/staff/orders/']").first.click()
            form = owner.expand("Mark as paid")
            owner.type({"Bank statement or receipt number": "1"}, form)
            form.locator("button", has_text="Mark as paid").click()
            customer.wait_for_text("#waits", "prepared for shipment")

    def check_internal_paths_are_hidden(self) -> None:
        for service, path in (("orders", INBOX_PATH), ("users", REQUESTS_PATH), ("users", ERASED_CONTACTS_PATH)):
            status, text = self._send(service, "POST", path, {}, {})
            assert status in (404, 503), (path, status, text)
            assert not text.startswith("{"), f"{path} reached the service: {text}"

    def register(self) -> None:
        self.call("users", "POST", "/v1/users", self._account | {"name": "Bob", "age": 36})

    def request_password_reset(self) -> None:
        self.call("users", "POST", "/v1/password-resets", {"email": self._account["email"]})

    def _token(self, kind: str) -> str:
        if time.monotonic() > self._refresh_at:
            self._session = json.loads(self.call("users", "POST", "/v1/sessions", self._account))
            self._refresh_at = time.monotonic() + _TOKEN_REFRESH_INTERVAL_S
        return self._session[f"{kind}_token"]

    def _buy(self) -> None:
        """Exercise every service. The order is cancelled, because unpaid orders per customer are limited."""
        self.call("pages", "GET", "/")
        self.call("users", "GET", "/v1/users/me", token=self._token("account"))
        token = self._token("access")
        order = {"lines": [{"sku": "cup", "quantity": 1}], "ship_to": _ADDRESS}
        self.orders.append(json.loads(self.call("orders", "POST", "/v1/orders", order, token))["id"])
        self.call("orders", "POST", f"/v1/orders/{self.orders[-1]}/cancel", {"reason": "test"}, token)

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
            self.call("orders", "GET", f"/v1/orders/{order}", token=self._token("access"))


def _fill_in_checkout(customer: Person) -> None:
    customer.page.goto("/")
    customer.press(re.compile("Cup"))
    customer.press("Add to cart")
    customer.press("Go to checkout")
    customer.page.get_by_label("Country").first.select_option("DE")
    address = {"Full name": "Ada", "Street": "Gartenweg 12", "Postal code": "10115", "City": "Berlin"}
    customer.type({"Email": f"ada-{secrets.token_hex(4)}@example.com", **address})


def _submit_checkout(customer: Person) -> None:
    customer.press(re.compile("Order and pay"))
    customer.wait_for_text("main", "IBAN DE00")


def _open_shop(owner: Person, products_csv: str) -> None:
    page = owner.page
    page.goto("/staff")
    owner.type({"Email": OWNER_EMAIL, "Password": PASSWORD})
    owner.press("Sign in")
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
