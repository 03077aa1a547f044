"""`python -m bench sale`: what its buyers count, the orders of a replay, and its table. No shop is started."""

from __future__ import annotations

import argparse
import csv
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from bench.commands import sale as command
from bench.common.results import BenchError, Measurement
from bench.sale import orders
from bench.sale.buyers import Buyers
from bench.sale.connections import Connections
from bench.sale.shop import check_counts
from bench.sale.system import Product
from services.admin.audit.run import Report
from services.users.authentication.signing_keys import KeyRing

PENDING = {"id": 7, "state": "pending_payment", "total": 100, "captured": 0}
AUTHORISED = {**PENDING, "state": "confirmed"}
CAPTURED = {**AUTHORISED, "captured": 100}
INVOICES = """InvoiceNo,StockCode,Description,Quantity,UnitPrice,CustomerID
1,85a,Mug,2,2.55,17.0
1,85A,Mug,3,3.00,17.0
1,BANK CHARGES,,1,15,17.0
2,85A,Mug,1,2.55,
C3,85A,Mug,-1,2.55,17.0
4,85A,Mug,-9,0,
5,85A,Mug,1,2.55,17.0
5,86,Jug,1,1,17.0
5,87,Rug,1,1,17.0
"""


async def sell_once(*answers: tuple[int, dict[str, Any]], polls: bool = True) -> tuple[Buyers, list[web.Request]]:
    """Let one buyer buy from a shop that gives these responses."""
    requests: list[web.Request] = []

    async def answer(request: web.Request) -> web.Response:
        await request.read()
        status, body = answers[len(requests)]
        requests.append(request)
        return web.json_response(body, status=status)

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", answer)
    async with TestServer(app) as server:
        assert server.port is not None
        with closing(Connections(server.port, 1)) as shop:
            buyers = Buyers(shop, KeyRing.new(), iter(orders.made_up().orders[:1]), 1, polls=polls, two_requests=False)
            await buyers.buy()
    return buyers, requests


async def test_a_sale_counts_only_when_its_whole_price_is_captured() -> None:
    buyers, _ = await sell_once((201, PENDING), (200, PENDING), (200, AUTHORISED), (200, CAPTURED))
    assert (buyers.paid, buyers.reads) == (1, 3)


async def test_a_buyer_who_waits_counts_a_captured_payment_and_no_failed_one() -> None:
    buyers, [ordered] = await sell_once((201, CAPTURED), polls=False)
    assert (buyers.paid, buyers.reads, "wait" in ordered.query) == (1, 0, True)
    buyers, (_, waited) = await sell_once((201, PENDING), (200, {"state": "captured", "captured": 100}), polls=False)
    assert (buyers.paid, waited.path) == (1, "/v1/orders/7/payments/1")
    with pytest.raises(BenchError, match=r"not paid.*failed"):
        await sell_once((201, PENDING), (200, {"state": "failed", "captured": 0}), polls=False)


async def test_a_busy_shop_gets_the_same_request_again() -> None:
    _, (first, second, _) = await sell_once((503, {}), (201, PENDING), (200, CAPTURED))
    assert first.headers["Idempotency-Key"] == second.headers["Idempotency-Key"]


async def test_a_refusal_or_an_order_that_ends_unpaid_fails_the_run() -> None:
    with pytest.raises(BenchError, match=r"POST /v1/orders got the status 409.*insufficient_stock"):
        await sell_once((409, {"code": "insufficient_stock"}))
    with pytest.raises(BenchError, match=r"not paid.*expired"):
        await sell_once((201, PENDING), (200, {**PENDING, "state": "expired"}))


def test_each_invoice_of_a_replay_is_ordered_or_counted_as_left_out(tmp_path: Path) -> None:
    demand = orders.real(csv.DictReader(INVOICES.splitlines()), lines_max=2)
    assert demand.orders == [
        orders.Order(0, b'[{"sku":"85A","quantity":5},{"sku":"BANK-CHARGES","quantity":1}]'),
        orders.Order(1, b'[{"sku":"85A","quantity":1}]'),
    ]
    assert demand.products[0] == Product("85A", "Mug", 255)
    assert list(demand.left_out.values()) == [1, 1, 1]
    (tmp_path / "other.csv").write_text("a,b\n1,2\n")
    with pytest.raises(BenchError, match=r"cannot replay.*InvoiceNo"):
        orders.read(tmp_path / "other.csv", 2)


def variants(line: str) -> list[command.Variant]:
    parser = argparse.ArgumentParser()
    command.add_arguments(parser)
    return command.variants(parser.parse_args(line.split()))


def test_options_change_one_shop_or_each_makes_its_own() -> None:
    def shops(line: str) -> list[tuple[int, int]]:
        return [(one.run.provider_ms, one.run.workers) for one in variants(line)]

    assert shops("--provider-ms 300 --workers 4") == [(300, 4)]
    assert shops("--provider-ms 300 --workers 4 --each") == [(0, 1), (300, 1), (0, 4)]


def test_a_sale_has_tax_and_documents_unless_it_is_bare_and_only_a_bare_one_has_peers() -> None:
    def shops(line: str) -> list[tuple[bool, bool]]:
        return [(one.run.is_priced, one.run.has_documents) for one in variants(line)]

    assert shops("") == shops("--each --priced") == [(True, True)]
    assert shops("--bare --each --documents") == [(False, False), (False, True)]
    with pytest.raises(BenchError, match="add --bare"):
        shops("--peers fastapi")


def test_the_window_of_the_steady_state_is_long_beside_the_deletions_that_may_be_left() -> None:
    (steady,) = variants("--retention 20 --window 60")
    assert steady.run.warmup_s > steady.run.retention_s == 20
    with pytest.raises(BenchError, match="3 times"):
        variants("--retention 20 --window 59")


def test_a_ratio_compares_with_the_first_shop_of_the_same_round() -> None:
    rates = [("new", 100), ("aged", 90), ("aged", 100), ("new", 200), ("new", 400), ("aged", 320)]
    measured = [
        Measurement(system=shop, workload="", connections=1, seconds=1, operations=1, per_second=rate)
        for shop, rate in rates
    ]
    assert ("aged", "sales a second", "100 (90.0 to 320)", "0.80 (0.50 to 0.90)") in command.rows(measured)


@pytest.mark.parametrize(
    "wrong", [{"paid": 49}, {"orders": 51}, {"charges on the books": 51}, {"jobs due": 52}, {"jobs parked": 1}]
)
def test_a_clean_audit_is_not_enough_if_an_order_is_unpaid_or_work_is_left(wrong: dict[str, int]) -> None:
    def check(counts: dict[str, int]) -> None:
        check_counts(Report(1, True, 71, counts, {}, [], True, 0, 1, 0.0), counts["paid"], sales=50)

    right = {"paid": 50, "orders": 50, "charges on the books": 50, "jobs due": 2, "jobs parked": 0}
    check(right)
    with pytest.raises(BenchError, match="the buyers saw 50 sales"):
        check(right | wrong)
