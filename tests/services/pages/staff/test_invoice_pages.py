from __future__ import annotations

import pytest

from services.shared.auth.tokens import Role
from tests.services.pages.conftest import Pages
from tests.services.pages.visitor import ADDRESS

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
