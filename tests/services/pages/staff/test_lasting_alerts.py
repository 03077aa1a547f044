"""An alert about work for staff stays on the overview, and in the owner's emails, exactly until the work is done."""

from __future__ import annotations

import pytest

import kvstore
from kvstore import unstable
from services.contracts.shop import AlertKind, OwnerMailKind, UnknownPaymentBody
from services.orders.emails.owner import PendingDigest, flush_digest, summary_values
from services.orders.migrations import MIGRATIONS
from services.orders.payments.unknown_payments import UNKNOWN_PAYMENTS
from services.orders.records.alerts import ALERT_VISIBLE_MS, put_alert
from services.orders.records.restores import RESTORE_KEY, LostInterval, Restore
from services.orders.records.settings import StoredAlert, alert_key
from services.orders.records.software_releases import RELEASE_4_0
from services.orders.records.withdrawals import DECLARATIONS, declaration_key
from services.shared.auth.tokens import Role
from services.shared.store import migrations
from services.shared.store.ids import now_ms
from services.shared.store.records import encode
from tests.services.orders.ordering import configure_eu_shop
from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages
from tests.support.shop.job_runs import decode_job

pytestmark = pytest.mark.integration


async def age_alert(store: kvstore.Client, kind: AlertKind) -> None:
    await store.put(alert_key(kind), encode(StoredAlert(now_ms() - ALERT_VISIBLE_MS)))


async def attention(staff: Visitor) -> str:
    return (await staff.open("/staff")).text("#attention")


async def due_summaries(store: kvstore.Client) -> list[unstable.Job]:
    return [decode_job(put.value) for put in await flush_digest(store, PendingDigest(), [OwnerMailKind.ALERTS])]


async def withdraw_unknown_order(pages: Pages) -> Visitor:
    """Submit a withdrawal that matches no order, and return the staff's overview once it reports that."""
    await configure_eu_shop(pages.paid_shop)
    await pages.serve()
    guest = await (await pages.guest()).open("/")
    await guest.wait_for_text("Withdraw from contract here", "footer")
    await guest.open("/withdraw")
    await guest.submit("withdrawal", {"name": "Ada", "order": "of Monday", "email": "ada@example.com"})
    await guest.submit("withdrawal")
    staff = await pages.staff()
    await staff.wait_for_text("A withdrawal could not be matched", "#attention")
    return staff


async def test_unmatched_withdrawal_stays_until_it_is_marked_as_done(pages: Pages) -> None:
    staff = await withdraw_unknown_order(pages)
    await age_alert(pages.store, AlertKind.UNMATCHED_WITHDRAWAL)
    assert "A withdrawal could not be matched" in await attention(staff)
    assert staff.text('#attention a[href="/staff/withdrawals"]')
    assert [job.arguments["alarms"] for job in await due_summaries(pages.store)] == [["unmatched_withdrawal"]]
    assert [record.lease async for record in pages.store.scan(prefix=DECLARATIONS)] == [0]

    await pages.store.txn(success=[put_alert(AlertKind.UNMATCHED_WITHDRAWAL)])
    await staff.open("/staff/withdrawals")
    await staff.submit(staff.forms().pop())
    await pages.store.put(declaration_key(1), b"not yet compared with the orders")
    assert "No problems" in await attention(staff)
    assert not await due_summaries(pages.store)


async def test_upgrade_keeps_withdrawals_that_would_have_expired(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    staff = await withdraw_unknown_order(pages)
    (declaration,) = (await pages.store.range(prefix=DECLARATIONS)).records
    await pages.store.put(declaration.key, declaration.value, lease=kvstore.lease_for(90 * 24 * 3600))
    await age_alert(pages.store, AlertKind.UNMATCHED_WITHDRAWAL)
    await pages.store.put(MIGRATIONS.position_key, encode(migrations.Position(RELEASE_4_0.number - 1)))
    monkeypatch.setattr(migrations, "POLL_INTERVAL_S", 0.01)
    await MIGRATIONS.finish(pages.store, lambda _: None)
    assert [record.lease async for record in pages.store.scan(prefix=DECLARATIONS)] == [0]
    assert "A withdrawal could not be matched" in await attention(staff)


async def test_upgrade_keeps_payments_that_would_have_expired(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    key = b"%b%016d/%06d" % (UNKNOWN_PAYMENTS, 77, 1)
    payment = encode(UnknownPaymentBody(77, "77", 1, "sandbox", "ch_1", 700, "EUR"))
    await pages.store.put(key, payment, lease=kvstore.lease_for(90 * 24 * 3600))
    await age_alert(pages.store, AlertKind.UNKNOWN_PAYMENT)
    await pages.store.put(MIGRATIONS.position_key, encode(migrations.Position(RELEASE_4_0.number - 1)))
    monkeypatch.setattr(migrations, "POLL_INTERVAL_S", 0.01)
    await MIGRATIONS.finish(pages.store, lambda _: None)
    records = (await pages.store.range(prefix=UNKNOWN_PAYMENTS)).records
    assert [(record.value, record.lease) for record in records] == [(payment, 0)]
    assert "does not match any order" in await attention(await pages.staff())


async def test_restore_alert_ends_with_the_review(pages: Pages) -> None:
    restore = Restore(accounts=LostInterval(0, now_ms()))
    await pages.store.txn(success=[kvstore.Put(RESTORE_KEY, encode(restore)), put_alert(AlertKind.RESTORED)])
    admin = await pages.staff(Role.ADMIN)
    assert "restored from a backup" in await attention(admin)
    (delayed_summary,) = await due_summaries(pages.store)

    await (await admin.open("/staff/restore")).submit("confirm")
    assert "No problems" in await attention(admin)
    assert not await due_summaries(pages.store)
    assert not (await summary_values(pages.store, delayed_summary, "en", ""))["alarms"]


async def test_unmatched_payment_is_reported_while_it_is_listed(pages: Pages) -> None:
    key = b"%b%016d/%06d" % (UNKNOWN_PAYMENTS, 77, 1)
    await pages.store.put(key, encode(UnknownPaymentBody(77, "77", 1, "sandbox", "ch_1", 700, "EUR")))
    await age_alert(pages.store, AlertKind.UNKNOWN_PAYMENT)
    staff = await pages.staff()
    assert "does not match any order" in await attention(staff)

    await pages.store.txn(success=[put_alert(AlertKind.UNKNOWN_PAYMENT), kvstore.Delete(key)])
    assert "No problems" in await attention(staff)


@pytest.mark.parametrize("address", ["owner@example.com", ""])
async def test_removed_owner_address_is_reported_until_an_admin_decides(pages: Pages, address: str) -> None:
    await age_alert(pages.store, AlertKind.OWNER_EMAIL_REMOVED)
    admin = await pages.staff(Role.ADMIN)
    assert "owner notifications was removed" in await attention(admin)

    await pages.store.txn(success=[put_alert(AlertKind.OWNER_EMAIL_REMOVED)])
    await (await admin.open("/staff/setup")).submit("owner", {"email": address})
    assert "No problems" in await attention(admin)
