from __future__ import annotations

from pathlib import Path
from typing import Any

import aiohttp
import pytest

import kvstore
from demo.sandbox.failures import Failure
from demo.shoppers.command import ShoppersReport
from kvstore import unstable
from services.orders.providers.provider import Authorise, Capture, Operation, Succeeded, request_key
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.campaigns.chaos_shop.books import find_double_charges
from tests.campaigns.chaos_shop.campaign import Options, ShopChaos, Statistics, pending_jobs
from tests.campaigns.chaos_shop.outages import OUTAGES, OutageResult
from tests.campaigns.chaos_shop.provider import ProviderControl
from tests.support.shop.psp import Psp
from tests.support.stores import embedded_store

pytestmark = pytest.mark.slow


def shoppers_report(**changes: Any) -> ShoppersReport:
    fields: dict[str, Any] = {
        "passed": True, "seed": 1, "lasted_s": 600.0, "visits": 3000, "orders_placed": 2000, "orders_read_back": 2000,
        "requests": 50_000, "outcomes": {"delivered": 1}, "problems": {}, "endpoints": [], "errors": 0, "stories": [],
    }  # fmt: skip
    return ShoppersReport(**{**fields, **changes})


def outage_results(erasures: int) -> list[OutageResult]:
    """Return a result for every outage. The last one has `erasures` erasures after the restart."""
    sufficient_counts = {"sign-ins": 50, "erasures": 5}
    *others, last = OUTAGES
    outages = [OutageResult(outage.name, 30.0, sufficient_counts, sufficient_counts) for outage in others]
    return [*outages, OutageResult(last.name, 30.0, sufficient_counts, sufficient_counts | {"erasures": erasures})]


def finished_campaign(**changes: Any) -> ShopChaos:
    """Return a passing campaign, with `changes` applied to its statistics."""
    campaign = ShopChaos(Options(), Path())
    fields: dict[str, Any] = {
        "kills": {"a worker": 50}, "failures": dict.fromkeys(map(str, Failure), 20), "final_orders_confirmed": 50,
        "outages": outage_results(5), "revocations_propagated": {"erasures": 100, "ended sessions": 100},
        "shoppers": shoppers_report(), "audit": {"is_clean": True, "checks": 30, "checked": {"orders": 2000}},
        "scenario_counts": {"an invoice": 1}, "net_totals": {"stripe": (100, 100)}, "release_counts": {"expired": 30},
    }  # fmt: skip
    campaign.stats = Statistics(**{**fields, **changes})
    return campaign


def test_campaign_that_meets_all_targets_passes() -> None:
    campaign = finished_campaign()
    assert campaign.passed
    assert all(criterion.kept for criterion in campaign.pass_criteria())
    assert "PASSED" in campaign.markdown()


@pytest.mark.parametrize(
    ("changes", "missed"),
    [
        ({"kills": {"a worker": 49}}, "at least 50 kills"),
        ({"shoppers": shoppers_report(orders_placed=1999)}, "at least 2000 orders"),
        ({"failures": {**dict.fromkeys(map(str, Failure), 20), "acts_late": 19}}, "each provider failure"),
        ({"failures": {}}, "each provider failure"),
        ({"outages": outage_results(4)}, "sign-ins continue while the orders cluster is down"),
        ({"outages": outage_results(5)[1:]}, "sales continue while the users service is down"),
        ({"revocations_pending": 1}, "all erasures and sign-outs reach"),
        ({"revocations_propagated": {"ended sessions": 100}}, "all erasures and sign-outs reach"),
        ({"scenario_counts": {"an invoice": 1, "a credit note": 0}}, "every scenario occurs"),
        ({"net_totals": {"sandbox": (5, 5), "stripe": (100, 99)}}, "the export's totals"),
        ({"release_counts": {"cancelled": 30, "expired": 29}}, "the limited release"),
        ({"final_orders_confirmed": 49}, "50 orders confirmed"),
    ],
)
def test_missed_target_fails_the_campaign_and_is_reported(changes: dict[str, Any], missed: str) -> None:
    campaign = finished_campaign(**changes)
    assert not campaign.passed
    (text,) = [target.text for target in campaign.pass_criteria() if not target.kept]
    assert missed in text
    assert "**no**" in campaign.markdown()


@pytest.mark.parametrize("rule", ["unknown dead-letter reason", "jobs are still due", "paid twice"])
def test_violation_fails_the_campaign_and_its_target(rule: str) -> None:
    campaign = finished_campaign()
    campaign.add_violation(rule, "details")
    assert not campaign.passed
    assert [criterion.kept for criterion in campaign.pass_criteria()].count(False) == 1


def test_skipped_check_does_not_count_as_passed() -> None:
    campaign = finished_campaign(shoppers=None, audit=None)
    assert not campaign.passed
    assert {"not read back", "not audited"} <= {criterion.measured for criterion in campaign.pass_criteria()}


async def test_due_and_failed_jobs_count_as_pending(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as store:
        await _check_pending_jobs(store)


async def _check_pending_jobs(store: kvstore.Client) -> None:
    stores = dict.fromkeys(Service, store)
    later_ms = now_ms() + 3_600_000
    await store.txn(success=[jobs.put(Service.ORDERS, "expire", "1", due_ms=later_ms)])
    assert await pending_jobs(stores) == []  # that job is not due yet
    await store.txn(success=[jobs.put(Service.USERS, "mail", "1-1")])
    assert await pending_jobs(stores) == ["mail 1-1, attempt 0 []"]
    (record,) = (await store.range(prefix=jobs.queue_of(Service.USERS).jobs_prefix)).records
    failed = unstable.Job("mail", "1-1", later_ms, 1, attempt=1, code="mailer_away")
    await store.txn(success=[kvstore.Delete(record.key), jobs.queue_of(Service.USERS).write(failed)])
    assert await pending_jobs(stores) == ["mail 1-1, attempt 1 [mailer_away]"]


async def test_double_charge_is_found_in_the_providers_books(tmp_path: Path) -> None:
    async with Psp(tmp_path) as psp, aiohttp.ClientSession() as session:
        control = ProviderControl(session, psp.url)
        for order, attempt, captured in ((1, 1, True), (2, 1, True), (2, 2, False), (3, 1, True), (3, 2, True)):
            result = await psp.provider.authorise(authorise_request(order, attempt))
            assert isinstance(result, Succeeded)
            if captured:
                key = request_key(order, attempt, Operation.CAPTURE)
                await psp.provider.capture(Capture(key=key, amount=1000, currency="EUR", charge=result.charge.id))
        assert await find_double_charges([control.books]) == ["3"]


def authorise_request(order: int, attempt: int, token: str = "tok_ok") -> Authorise:
    key = request_key(order, attempt, Operation.AUTHORISE)
    return Authorise(key=key, amount=1000, currency="EUR", token=token, reference="Order")
