from __future__ import annotations

from random import Random
from unittest.mock import AsyncMock, Mock

import pytest
from rich.console import Console

from demo.shoppers.accounts import Account, Guest
from demo.shoppers.client import UnexpectedResponse
from demo.shoppers.command import show_report
from demo.shoppers.customer import Customer
from demo.shoppers.staff import ReturnsDesk, Staff
from demo.shoppers.tally import Tally


async def test_staff_search_miss_counts_as_an_error() -> None:
    row = {"order": {"id": 7, "number": "000007"}, "contact": None}
    bodies = [{"data": [row]}, {"data": [], "is_complete": True, "has_more": False}, row]
    account = Mock(get=AsyncMock(side_effect=bodies))
    tally = Tally()
    with pytest.raises(UnexpectedResponse):
        await Staff(account, (), Mock(), tally, ReturnsDesk(), Random(1))._simulate_support_call()
    assert tally.error_messages == ["staff search did not find order 7"]


async def test_runs_with_the_same_seed_use_different_idempotency_keys() -> None:
    orders = Mock(send=AsyncMock())
    account = Guest(Account(1, "a@example.com", "", Mock(), orders, Random(1)), Random(1))  # needs no sign-in
    for _ in range(2):
        customer = Customer(account, Mock(), Mock(), Mock(), Mock(), Tally(), ReturnsDesk(), Random(2))
        await customer._command("/v1/orders", actor=account)
        await Staff(account, (), Mock(), Tally(), ReturnsDesk(), Random(1))._command("/v1/orders/1/cancel")
    assert len({call.kwargs["key"] for call in orders.send.await_args_list}) == 4


def test_report_prints_errors_without_markup(capsys: pytest.CaptureFixture[str]) -> None:
    show_report(Console(color_system=None), Mock(endpoints=[], outcomes={}, stories=["failed [timeout]"], lasted_s=1))
    assert "✗ failed [timeout]" in capsys.readouterr().out.splitlines()
