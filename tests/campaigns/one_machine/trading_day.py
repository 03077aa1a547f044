"""The trade between a server's image and the rollback to it, which a restore must bring back."""

from __future__ import annotations

from typing import Any

from bench.rig.patience import block_until
from demo.seed.prices import INVOICING
from tests.campaigns.deployed_shop import ORDERS, USERS
from tests.campaigns.one_machine.visitors import Visitors

_CUSTOMER = {"email": "eve@example.com", "password": "marble-orchard-31"}


class TradingDay:
    def __init__(self, visitors: Visitors) -> None:
        """Create a paid order and an account. Take the image afterwards."""
        self._visitors = visitors
        self._token = visitors.sign_in()["access_token"]
        self._invoice_numbers: dict[int, str] = {}
        self._call("PUT", "/invoicing", {**INVOICING, "exemption": "A small business charges no tax"})
        visitors.register(_CUSTOMER)
        self._sell()

    def trade(self) -> None:
        """Sell again, ship both orders, and erase the account."""
        self._sell()
        for order in self._invoice_numbers:
            self._change(order, "shipments", {})
        self._visitors.erase(_CUSTOMER)

    def check(self) -> None:
        """Assert that nothing is lost, and that the next invoice gets a new number."""
        self._token = self._visitors.sign_in()["access_token"]
        for order, number in self._invoice_numbers.items():
            assert len(self._call("GET", f"/orders/{order}/shipments")) == 1
            assert self._invoice_number(order) == number
        with self._visitors.send("POST", f"{USERS}/v1/sessions", _CUSTOMER) as response:
            assert response.status == 401
        self._sell()
        assert len(set(self._invoice_numbers.values())) == 3

    def _sell(self) -> None:
        order = self._visitors.buy()
        receipt = {"amount": self._call("GET", f"/orders/{order}")["total"], "reference": f"statement {order}"}
        self._change(order, "payments/1/mark-paid", receipt)
        self._invoice_numbers[order] = self._invoice_number(order)

    def _invoice_number(self, order: int) -> str:
        path = f"/orders/{order}/documents"
        block_until(lambda: self._call("GET", path))
        return str(self._call("GET", path)[0]["number"])

    def _change(self, order: int, action: str, body: Any) -> None:
        path = f"{ORDERS}/v1/orders/{order}"
        with self._visitors.send("GET", path, token=self._token) as response:
            headers = {"If-Match": response.headers["ETag"]}
        self._visitors.call("POST", f"{path}/{action}", body, self._token, **headers)

    def _call(self, method: str, path: str, body: Any = None) -> Any:
        return self._visitors.call(method, f"{ORDERS}/v1{path}", body, self._token)
