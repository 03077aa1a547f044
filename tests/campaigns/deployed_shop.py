"""The clients that `one_machine` and `containers` share, to use an installed shop through its proxy.

These campaigns block on shell commands and on Playwright, and must see exactly what the proxy returns for a path that
is not normalised. They therefore cannot use the asynchronous, retrying client in `demo/shoppers`. They use Chromium
because they also check that the proxy serves working scripts.
"""

from __future__ import annotations

import json
import re
import secrets
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPResponse
from typing import Any, ClassVar, Final

from playwright.sync_api import expect, sync_playwright

from services.contracts.credit import REQUESTS_PATH
from services.contracts.events import INBOX_PATH
from services.contracts.users import ERASED_CONTACTS_PATH
from tests.services.pages.journeys import Person
from tests.support.browser import TIMEOUT_MS, find_chromium

# A path that starts with one of these belongs to that API, and any other path to the storefront.
USERS: Final = "/api/users"
ORDERS: Final = "/api/orders"
INTERNAL_PATHS: Final = ((ORDERS, INBOX_PATH), (USERS, REQUESTS_PATH), (USERS, ERASED_CONTACTS_PATH))
CUSTOMER: Final = {"email": "bob@example.com", "password": "marble-orchard-31"}
_ADDRESS_BY_LABEL: Final = {"Full name": "Ada", "Street": "Gartenweg 12", "Postal code": "10115", "City": "Berlin"}


class ProxyClient(ABC):
    """Sends each request once, on a new connection."""

    _unavailable_statuses: tuple[int, ...] = (502, 503)
    _default_headers: ClassVar[dict[str, str]] = {}

    @abstractmethod
    def _route(self, path: str) -> tuple[HTTPConnection, str]:
        """Return a new connection, and the path to request on it."""

    @contextmanager
    def send(self, method: str, path: str, body: Any = None, token: str = "", **headers: str) -> Iterator[HTTPResponse]:
        """Send a request without normalising the path."""
        headers = {"Content-Type": "application/json", "Idempotency-Key": secrets.token_hex(16), **headers}
        headers |= {**self._default_headers, **({"Authorization": f"Bearer {token}"} if token else {})}
        connection, path = self._route(path)
        with closing(connection):
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            yield connection.getresponse()

    def call(self, method: str, path: str, body: Any = None, token: str = "", **headers: str) -> Any:
        """Return the response's body. Raises OSError if the shop is unavailable."""
        with self.send(method, path, body, token, **headers) as response:
            text = response.read().decode()
        if response.status in self._unavailable_statuses:
            raise ConnectionError(f"{path}: {response.status} {text}")
        assert response.status < 300, f"{path}: {response.status} {text}"
        return json.loads(text) if "json" in response.headers.get("Content-Type", "") else text

    def register(self, credentials: dict[str, str]) -> None:
        self.call("POST", f"{USERS}/v1/users", credentials | {"name": "Bob", "age": 52})

    def start_session(self, credentials: dict[str, str]) -> Any:
        return self.call("POST", f"{USERS}/v1/sessions", credentials)

    def erase(self, credentials: dict[str, str]) -> None:
        token = self.start_session(credentials)["account_token"]
        self.call("POST", f"{USERS}/v1/users/me/erasure", {"password": credentials["password"]}, token)


@contextmanager
def browser_windows(url: str, count: int, *chromium_options: str) -> Iterator[list[Person]]:
    """Yield people who share no cookies."""
    expect.set_options(timeout=TIMEOUT_MS)
    with (
        sync_playwright() as driver,
        driver.chromium.launch(executable_path=find_chromium(), args=chromium_options) as browser,
    ):
        pages = [browser.new_page(base_url=url, locale="en-GB", ignore_https_errors=True) for _ in range(count)]
        for page in pages:
            page.set_default_timeout(TIMEOUT_MS)
        yield [Person(page) for page in pages]


def sign_in_to_back_office(owner: Person, fields: dict[str, str]) -> None:
    owner.page.goto("/staff")
    owner.type(fields)
    owner.press("Sign in")


def fill_in_checkout(customer: Person, product_name: str) -> None:
    customer.page.goto("/")
    customer.press(re.compile(product_name))
    customer.press("Add to cart")
    customer.press("Go to checkout")
    customer.page.get_by_label("Country").first.select_option("DE")
    customer.type({"Email": f"ada-{secrets.token_hex(4)}@example.com", **_ADDRESS_BY_LABEL})


def submit_checkout(customer: Person) -> None:
    """Place the order, and wait for the details of the bank transfer."""
    customer.press(re.compile("Order and pay"))
    customer.wait_for_text("main", "IBAN DE00")
