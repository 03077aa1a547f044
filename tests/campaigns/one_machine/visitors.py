"""Requests from customers, attackers and the owner, all sent through the proxy."""

from __future__ import annotations

import re
import secrets
import ssl
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPSConnection
from typing import Any, ClassVar

import pyotp

from bench.rig.patience import PATIENCE_S, block_until
from demo.shoppers.accounts import ADDRESS, order_body
from tests.campaigns.deployed_shop import (
    INTERNAL_PATHS,
    ORDERS,
    USERS,
    ProxyClient,
    browser_windows,
    fill_in_checkout,
    sign_in_to_back_office,
    submit_checkout,
)
from tests.campaigns.one_machine.machine import HOST, Machine

OWNER_EMAIL = "owner@example.com"
BANK_DETAILS = 'Zoë "Lamps" \\ $HOME 100%,\nIBAN DE00'  # it must survive systemd's quoting


class Visitors(ProxyClient):
    """Clients of the shop. They trust the local CA of `machine`, the current server."""

    _default_headers: ClassVar = {"X-Forwarded-For": "198.51.100.7"}  # forged; the proxy must replace it

    def __init__(self, machine: Machine, password: str) -> None:
        """Enrol the owner's second factor, create a product, and open the shop."""
        self.machine = machine
        self._account = {"email": OWNER_EMAIL, "password": password}
        token = self.start_session(self._account)["account_token"]
        self._enrol({"password": password}, token)
        token = self.sign_in()["access_token"]
        self.call("PUT", f"{ORDERS}/v1/products/cup", {"name": "A cup", "price": 1250, "currency": "EUR"}, token)
        self.call("POST", f"{ORDERS}/v1/products/cup/stock", {"delta": 100_000, "reason": "delivery"}, token)
        free_shipping = {"countries": ["DE"], "currency": "EUR", "price": 0}
        tables = {"home": "DE", "shipping_rates": [free_shipping], "charges_no_tax": True}
        self.call("PUT", f"{ORDERS}/v1/price-tables", tables, token)
        self.call("PUT", f"{ORDERS}/v1/shop/invoices-elsewhere", None, token)

    def _enrol(self, proof: dict[str, str], token: str) -> None:
        path = f"{USERS}/v1/users/me/second-factor"
        self._totp = pyotp.TOTP(self.call("POST", path, proof, token)["secret"])
        self._last_code = ""
        self.call("POST", f"{path}/confirmation", {"code": self._code()}, token)

    def change_credentials(self) -> dict[str, str]:
        """Change the owner's password and second factor. Return a sign-in request with the old ones."""
        old_account, old_totp = self._account, self._totp
        password = secrets.token_urlsafe(12)
        change = {"old_password": old_account["password"], "new_password": password}
        session = self.call("POST", f"{USERS}/v1/users/me/password", change, self.sign_in()["account_token"])
        self._account = old_account | {"password": password}
        self._enrol({"password": password, "code": self._code()}, session["account_token"])
        return old_account | {"code": old_totp.now()}

    def demote_other_admins(self, account_token: str) -> None:
        for admin in self.call("GET", f"{USERS}/v1/users?role=admin", token=account_token)["data"]:
            if admin["email"] != OWNER_EMAIL:
                change = {"role": "customer", "password": self._account["password"]}
                self.call("PUT", f"{USERS}/v1/users/{admin['id']}/role", change, account_token)

    def _connect(self, host: str) -> HTTPSConnection:
        ca_file = self.machine.root / "var/lib/caddy/.local/share/caddy/pki/authorities/local/root.crt"
        return HTTPSConnection(host, context=ssl.create_default_context(cafile=ca_file), timeout=30)

    def _route(self, path: str) -> tuple[HTTPConnection, str]:
        return self._connect(HOST), path

    def status(self, method: str, path: str, token: str = "", **headers: str) -> int:
        with self.send(method, path, {} if method == "POST" else None, token, **headers) as response:
            response.read()
            return response.status

    def _code(self) -> str:
        block_until(lambda: self._totp.now() != self._last_code)  # codes are single-use
        self._last_code = self._totp.now()
        return self._last_code

    def sign_in(self) -> Any:
        return self.start_session(self._account | {"code": self._code()})

    def place_order(self) -> Any:
        body = order_body({"cup": 1}, ship_to=ADDRESS | {"name": "Ada"}, payment={"provider": "bank_transfer"})
        body["contact"] = {"email": f"{secrets.token_hex(6)}@example.com", "language": "en"}
        return self.call("POST", f"{ORDERS}/v1/guest-orders", body)

    def buy(self) -> int:
        """Place an order that exercises every process, including the worker. Return the order's id."""
        self.call("GET", f"{USERS}/readyz")
        assert "A cup" in self.call("GET", "/")
        placed = self.place_order()
        payment = self.call(
            "GET", f"{ORDERS}/v1/orders/{placed['order']['id']}/payments/1?wait=15", token=placed["token"]
        )
        assert payment["instructions"] == BANK_DETAILS, payment
        return int(placed["order"]["id"])

    def buy_when_open(self) -> None:
        deadline_s = time.monotonic() + PATIENCE_S
        while True:
            try:
                self.buy()
                return
            except OSError:
                if time.monotonic() > deadline_s:
                    raise
                time.sleep(0.1)

    def stylesheet_contains(self, text: str) -> bool:
        stylesheets = re.findall(r'rel="stylesheet" href="(.*?)"', self.call("GET", "/"))
        return any(text in self.call("GET", path) for path in stylesheets)

    def check_proxy(self) -> None:
        session = self.sign_in()
        token = session["access_token"]
        activity = str(self.call("GET", f"{USERS}/v1/users/me/activity", token=session["account_token"]))
        assert "127.0.0.1" in activity, activity
        assert "198.51.100" not in activity
        for api, path in INTERNAL_PATHS:
            variants = [path, f"/{path}?x", f"{path}/", f"/v1/..{path}", f"/v1/%2e%2e{path}", f"/..{api[4:]}{path}"]
            variants += [
                path.replace("-", "%2d"),
                path.replace("-", "%252d"),
                path.replace("/", "%2f"),
                f"{path}#/../x",
            ]
            variants += [f"{path}%3f/../x", f"{path}%2f..%2fx", f"//x{path}", f"{path};x"]
            for prefix in (api, f"/{api}", api.upper(), f"/x/..{api}", api.replace("a", "%61")):
                for variant in variants:
                    assert (status := self.status("POST", prefix + variant)) in (404, 405), (prefix + variant, status)
        for prefix in ("", USERS, ORDERS):
            assert self.status("GET", f"{prefix}/metrics") == 404
        assert self.status("GET", f"{ORDERS}/v1/products", Cookie="cart=" + "x" * 20_000) == 200
        assert self.status("GET", "/problems/not_found") == 200
        with self.send("POST", f"{ORDERS}/v1/webhooks/stripe", {}) as response:
            assert (response.status, b"signature" in response.read().lower()) == (400, True)
        for sku in ("A%2FB%20C", "A%2F%2FB"):
            product = {"name": "Odd", "price": 1, "currency": "EUR"}
            with self.send("PUT", path := f"{ORDERS}/v1/products/{sku}", product, token) as response:
                assert response.headers["Location"] == path, (response.headers["Location"], response.read())
                assert response.headers["Strict-Transport-Security"]
        with self.send("GET", f"{ORDERS}/v1/orders/{self.buy()}/events/stream", token=token) as stream:
            assert any(b"event: order." in line for line in stream)
        for connection in (HTTPConnection(HOST), self._connect(f"www.{HOST}")):
            with closing(connection):
                connection.request("GET", "/cart?a=1")
                assert connection.getresponse().headers["Location"] == f"https://{HOST}/cart?a=1"

    def check_in_browser(self) -> None:
        with browser_windows(f"https://{HOST}", 1) as (person,):
            fill_in_checkout(person, "A cup")
            submit_checkout(person)
            page = person.page
            page.goto(f"{USERS}/")
            path = "/.well-known/jwks.json"
            page.get_by_role("searchbox").fill(path)
            page.locator(f".opblock-get [data-path='{path}']").click()
            with page.expect_response(re.compile(path)) as response:
                page.locator("button.execute").click()
            assert (response.value.url, response.value.status) == (f"https://{HOST}{USERS}{path}", 200)

    def back_office(self) -> str:
        with browser_windows(f"https://{HOST}", 1) as (owner,):
            fields = {"Email": OWNER_EMAIL, "Password": self._account["password"], "Authentication code": self._code()}
            sign_in_to_back_office(owner, fields)
            return owner.page.get_by_role("main").inner_text()
