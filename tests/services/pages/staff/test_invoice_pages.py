from __future__ import annotations

import pytest

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.orders.records.invoices import COUNTER_KEY, Counter
from services.orders.records.settings import StoredOwner, owner_write
from services.shared.auth.tokens import Role
from services.shared.incidents import tracker
from services.shared.incidents.records import read_incidents
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.records import encode
from tests.services.orders.emails.mailing import pop_summaries
from tests.services.pages.browsing import ADDRESS
from tests.services.pages.conftest import Pages

pytestmark = pytest.mark.integration


async def test_small_business_invoice_has_no_tax_columns(pages: Pages) -> None:
    staff = await pages.staff(Role.ADMIN)
    customer = await pages.customer()
    seller = {**ADDRESS, "tax_number": "12/345", "exemption": "No VAT under § 19 UStG", "keep_years": 8}
    await (await staff.open("/staff/invoices")).submit("save", seller)
    await customer.buy({"cup": 2})
    await customer.wait_for_text("Invoice 000001")
    document = (await customer.follow_link("#documents a")).text("#document")
    assert "Total €25.00" in document
    assert "§ 19 UStG" in document
    assert "Tax rate" not in document


async def test_mistyped_vat_id_is_rejected_unless_it_is_already_stored(
    pages: Pages, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin = await (await pages.staff(Role.ADMIN)).open("/staff/invoices")
    await admin.submit("save", {**ADDRESS, "vat_id": "DE12345678", "keep_years": 8}, 422)
    assert "This VAT ID has a missing, extra or mistyped character" in admin.text()
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("services.orders.api.invoices.check_vat_id", lambda *_: None)
        await admin.submit("save")
    await admin.submit("save", {"footer": "Thank you"})
    assert admin.fields("save")["vat_id"] == "DE12345678"


async def test_invoices_can_be_enabled_viewed_reissued_and_exported(pages: Pages) -> None:
    staff = await pages.staff(Role.ADMIN)
    customer = await pages.customer()
    assert "save" not in (await (await pages.staff()).open("/staff/invoices")).forms()
    assert "Invoicing is off" in (await staff.open("/staff/invoices")).text()
    await staff.submit("save", {**ADDRESS, "name": "Shop Ltd"}, 422)
    await staff.submit("save", {"vat_id": "de 123456789", "keep_years": 8, "country": "DE", "postal_code": "10115"})
    assert "Invoicing is off" not in staff.text()

    await customer.buy({"cup": 2})
    await customer.wait_for_text("Invoice 000001")
    invoice_path = str(customer.page.select("#documents a")[0]["href"])
    await customer.open(invoice_path)
    assert "DE123456789" in customer.text("#seller")
    assert "€25.00" in customer.text("#taxes tfoot")
    assert "the delivery date is the invoice date" in customer.text("#delivery-date")
    assert (await customer.open(f"{invoice_path}/xml")).status == 200
    assert (await (await pages.customer()).open(invoice_path)).status == 404
    assert "8 years" in (await customer.open("/account/data")).text("#invoices-kept")

    assert "Invoice 000001" in (await staff.open(f"/staff{invoice_path.partition('/documents')[0]}")).text("#documents")
    await staff.submit("reissue", {"billing_postal_code": "x"}, 422)
    assert staff.page.select("[name=billing_postal_code][aria-invalid]")
    await staff.submit("reissue", {"billing_name": "Adah Right", "billing_postal_code": ADDRESS["postal_code"]})
    cancellation, reissued = (str(link["href"]) for link in staff.page.select("#documents a")[1:3])
    assert "Total -€25.00 €0.00 -€25.00" in (await staff.open(cancellation)).text("#taxes tfoot")
    assert "-€" not in (await staff.open(reissued)).text("#document")
    assert "Adah Right" in staff.text("#buyer")
    await (await staff.open("/staff/invoices")).submit(
        "export", {"issued_from": "2020-01-01", "issued_to": "2999-01-01"}
    )
    assert '"0","25.00","0.00","25.00"' in staff.html


@pytest.fixture
def frequent_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracker, "CHECK_INTERVAL_S", 0.05)


async def test_future_invoice_date_alerts_until_an_admin_starts_a_series(frequent_checks: None, pages: Pages) -> None:
    async def is_open() -> bool:
        return bool(await read_incidents(pages.store, Service.ORDERS))

    async def is_closed() -> bool:
        return "No problems" in (await admin.open("/staff")).text("#attention")

    admin = await (await pages.staff(Role.ADMIN)).open("/staff/invoices")
    await admin.submit("save", {**ADDRESS, "tax_number": "12/345", "keep_years": 8})
    assert "start-series" not in admin.forms()
    await pages.store.txn(success=[await owner_write(pages.store, StoredOwner("owner@example.com"))])
    await pages.store.put(COUNTER_KEY, encode(Counter(0, now_ms() + 25 * 3_600_000)))
    await until(is_open, PATIENCE_S, "the alert")
    assert "dated in the future" in (await admin.open("/staff")).text("#attention")
    assert [summary["alarms"] for summary in await pop_summaries(pages.store)] == [
        ["incident:orders:invoices_dated_ahead"]
    ]
    assert "start-series" not in (await (await pages.staff()).open("/staff/invoices")).forms()

    await (await admin.open("/staff/invoices")).submit("start-series")
    await until(is_closed, PATIENCE_S, "the alert to end")
    customer = await pages.customer()
    await customer.buy({"cup": 2})
    await customer.wait_for_text("-000001")
