"""The auditor passes a consistent store and detects every kind of damage."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.__main__ import main
from services.admin.audit import run
from services.admin.audit.command import EXIT_ERROR, print_report, require_both_services
from services.admin.audit.findings import CODES, VIOLATIONS_PER_CODE_MAX, Violation
from services.admin.audit.run import CannotAudit, Report, audit
from services.orders.providers.provider import Charge, ChargeEntry
from services.shared.auth.tokens import Role
from services.users import orders_service
from tests.services.auditing import format_violations
from tests.services.users.erasure import erase
from tests.support.shop.busy_shop import FixedBooks, Snapshot, take_snapshot
from tests.support.shop.damages import DAMAGES, Damage, DamagedShop
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Shop


@pytest.fixture(scope="module")
def snapshot() -> Snapshot:
    return take_snapshot()


@pytest.fixture
async def damaged_shop(store: kvstore.Client, snapshot: Snapshot) -> DamagedShop:
    await snapshot.restore(store)
    return DamagedShop(store, snapshot)


async def test_undamaged_store_has_no_violations(damaged_shop: DamagedShop) -> None:
    report = await damaged_shop.audit()
    assert report.is_clean, format_violations(report)
    assert report.checked["orders"] == len(damaged_shop.orders)
    assert report.checked["charges on the books"] == len(damaged_shop.charges) >= 9
    assert report.checked["refunds on the books"] == len(damaged_shop.refunds) >= 4
    assert report.checked["payments"] > report.checked["charges on the books"]  # one payment has not been sent yet
    assert report.books_unsettled == 0


@pytest.mark.slow
@pytest.mark.parametrize(("code", "inject"), DAMAGES, ids=[f"{code}-{inject.__name__}" for code, inject in DAMAGES])
async def test_auditor_reports_each_kind_of_damage(damaged_shop: DamagedShop, code: str, inject: Damage) -> None:
    key = await inject(damaged_shop)
    report = await damaged_shop.audit()
    assert (code, key) in {(violation.code, violation.key) for violation in report.violations}, format_violations(
        report
    )
    assert not report.is_clean


async def test_retried_grant_counts_once(store: kvstore.Client, paid_shop: PaidShop) -> None:
    """If the refund for one of two cups were counted twice, shipping the other would look like a violation."""
    order = await paid_shop.place_order({"cup": 2})
    path = f"/v1/orders/{order['id']}"
    await paid_shop.pay(order, "tok_refund_fails")
    await paid_shop.wait_for_order(order, payment_status="paid")

    async def is_open() -> bool:
        return bool((await paid_shop.get(f"{path}/grants/1", paid_shop.staff))["state"] == "open")

    cancellation = {"lines": [{"sku": "cup", "quantity": 1}], "reason": "broken"}
    for action, body in (("cancel-lines", cancellation), ("grants/1/pay", {"via": "provider"})):
        await paid_shop.post_ok(paid_shop.staff, f"{path}/{action}", body)
        await until(is_open, PATIENCE_S, "a failed refund")
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", {})
    assert (await audit(store)).violations == []


def test_every_check_has_a_damage_case() -> None:
    assert {code for code, _ in DAMAGES} == set(CODES)


async def test_report_caps_listed_violations_but_counts_all(damaged_shop: DamagedShop) -> None:
    for number in range(VIOLATIONS_PER_CODE_MAX + 10):
        await damaged_shop.put(f"orders/order-state/confirmed/{number:016d}", b"")
    report = await damaged_shop.audit()
    assert report.counts == {"state_index": VIOLATIONS_PER_CODE_MAX + 10}
    assert len(report.violations) == VIOLATIONS_PER_CODE_MAX


async def test_auditor_reads_at_a_single_revision(damaged_shop: DamagedShop, monkeypatch: pytest.MonkeyPatch) -> None:
    """The orders are deleted after the audit starts but before it reads them."""
    read_jobs = run.missing_jobs.read_jobs

    async def read_then_delete(view: Any) -> Any:
        jobs = await read_jobs(view)
        for prefix in ("orders/order/", "orders/payment/", "orders/stock/", "orders/units/"):
            await damaged_shop.delete_all(prefix)
        return jobs

    monkeypatch.setattr(run.missing_jobs, "read_jobs", read_then_delete)
    report = await audit(damaged_shop.store)
    assert report.is_clean, format_violations(report)
    assert report.checked["orders"] == len(damaged_shop.orders)


@pytest.mark.parametrize("compaction_count", [1, run.ATTEMPTS_MAX])
async def test_audit_restarts_at_newer_revision_after_compaction(
    damaged_shop: DamagedShop, monkeypatch: pytest.MonkeyPatch, compaction_count: int
) -> None:
    read_jobs = run.missing_jobs.read_jobs
    run_count = 0

    async def compact_then_read(view: Any) -> Any:
        nonlocal run_count
        run_count += 1
        if run_count <= compaction_count:
            revision = (await damaged_shop.store.put(b"other", b"")).revision
            await damaged_shop.store.compact(revision)
        return await read_jobs(view)

    monkeypatch.setattr(run.missing_jobs, "read_jobs", compact_then_read)
    if compaction_count == run.ATTEMPTS_MAX:
        with pytest.raises(CannotAudit, match="history"):
            await audit(damaged_shop.store)
    else:
        report = await audit(damaged_shop.store)
        assert (report.is_clean, report.runs) == (True, compaction_count + 1)


async def test_audit_that_outlasts_the_history_gives_advice_instead_of_restarting(
    damaged_shop: DamagedShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_jobs = run.missing_jobs.read_jobs
    revisions: list[int] = []

    async def compact_then_read(view: Any) -> Any:
        revisions.append(view.revision)
        await damaged_shop.store.compact((await damaged_shop.store.put(b"other", b"")).revision)
        return await read_jobs(view)

    monkeypatch.setattr(run.missing_jobs, "read_jobs", compact_then_read)
    monkeypatch.setattr(run, "time", SimpleNamespace(monotonic=lambda: 3600.0 * len(revisions)))
    with pytest.raises(CannotAudit, match=r"--history-size.*restore a backup"):
        await audit(damaged_shop.store)
    assert len(revisions) == 1


async def test_progress_counts_the_orders_and_names_the_later_stages(damaged_shop: DamagedShop) -> None:
    calls: list[tuple[str, int, int]] = []
    await audit(damaged_shop.store, progress=lambda *call: calls.append(call))
    order_count = len(damaged_shop.orders)
    assert ("orders", order_count, order_count) in calls
    assert calls[-1] == ("books", 0, 0)


async def test_order_that_disagrees_with_provider_is_rechecked(damaged_shop: DamagedShop) -> None:
    """The provider's books may be newer than the audited revision, so only a persistent mismatch is a violation."""
    payment = damaged_shop.part("payment", "in parts")
    order = damaged_shop.order("in parts")

    class ChangingBooks(FixedBooks):
        reads = 0

        async def charges(self, after: str = "") -> list[ChargeEntry]:
            self.reads += 1
            if self.reads == 2:  # the first page is being reread
                await damaged_shop.set(payment, captured=2000)
                await damaged_shop.set(order, captured=2000)
                self._charges[index] = after_capture
            return await super().charges(after)

    index = damaged_shop.charge_index("in parts")
    entry = damaged_shop.charges[index]
    after_capture = ChargeEntry(entry.key, msgspec.structs.replace(entry.charge, captured=2000))
    report = await audit(damaged_shop.store, ChangingBooks(damaged_shop.charges, damaged_shop.refunds, page=100))
    assert (report.is_clean, report.books_unsettled) == (True, 0), format_violations(report)


async def test_charges_from_other_applications_are_ignored(damaged_shop: DamagedShop) -> None:
    damaged_shop.charges.append(ChargeEntry("invoice 7", Charge("ch_7", "EUR", 100, 100, 0)))
    report = await damaged_shop.audit()
    assert (report.is_clean, report.checked["charges of others"]) == (True, 1)


@pytest.mark.parametrize("trace", ["", f"00-{1:032x}-{1:016x}-01"], ids=["untraced", "traced"])
async def test_split_store_audit_distinguishes_pending_from_lost_events(
    split_shop: Shop, monkeypatch: pytest.MonkeyPatch, trace: str
) -> None:
    shop = split_shop
    monkeypatch.setattr("services.shared.events.log.sampled_traceparent", lambda: trace)

    async def violations_and_pending() -> tuple[dict[str, int], int]:
        report = await audit(shop.store, users_store=shop.accounts_store)
        return report.counts, report.checked["events on their way"]

    sam = await shop.register(Role.STAFF)
    ada = await shop.register()
    bob = await shop.register()
    await shop.stock(sam, "cup", 5)
    assert (await erase(shop, ada)).status == 200
    await shop.wait_for_user_events()
    assert await violations_and_pending() == ({}, 0)

    await shop.orders.close()
    monkeypatch.setattr(orders_service, "ACK_TIMEOUT_S", 0.0)
    assert (await erase(shop, bob)).status == 200  # also ends his session
    assert await violations_and_pending() == ({}, 2)
    await shop.store.delete(b"orders/erased-user/%d" % ada.id)
    assert await violations_and_pending() == ({"erasure_lost": 1}, 2)
    await shop.store.delete(b"orders/user-events")  # as after a restore, which replays all events
    assert await violations_and_pending() == ({}, 3)
    await shop.accounts_store.delete_prefix(b"users/events/")
    assert await violations_and_pending() == ({"erasure_lost": 2, "sign_out_lost": 1}, 0)

    for orders_store, users_store in ((shop.store, shop.store), (shop.accounts_store, shop.store)):
        with pytest.raises(CannotAudit, match="--users-endpoints"):
            await require_both_services(orders_store, users_store)


def test_audit_command_fails_without_a_store(tmp_path: Path) -> None:
    result = CliRunner().invoke(main, ["audit", "--endpoints", "nowhere"])
    assert result.exit_code == EXIT_ERROR
    assert "Cannot audit" in result.stderr


def test_list_checks_option_prints_every_code() -> None:
    result = CliRunner().invoke(main, ["audit", "--list-checks"])
    assert result.exit_code == 0
    for code in CODES:
        assert code in result.stdout


def test_report_escapes_terminal_control_characters(capsys: pytest.CaptureFixture[str]) -> None:
    violation = Violation("record_key", "orders/order/\x1b[2J", "one", "two\x9b31m")
    report = Report(1, False, 1, {}, {"record_key": 1}, [violation], False, 0, 1, 0.0)
    print_report(report)
    out = capsys.readouterr().out
    assert "orders/order/\\x1b[2J" in out
    assert not {"\x1b", "\x9b"} & set(out)
