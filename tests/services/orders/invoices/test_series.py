"""Invoice dates after a clock that was ahead, and the new series that corrects them."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from msgspec.structs import replace

from services.admin.audit.run import audit
from services.contracts.invoices import format_document_number, is_series_start, series_base
from services.orders.invoices.issuing import issue_all
from services.orders.records.invoices import PENDING_DOCUMENTS, decode_cause, summary_key
from services.shared.store.ids import now_ms, timestamp
from services.shared.store.records import encode
from tests.services.clocks import DAY_S, YEAR_S
from tests.services.orders.invoices.invoicing import export_rows, paid_shop, record_sale
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import problem

__all__ = ["paid_shop"]

START_SERIES = "/v1/invoicing/start-series"


async def record_misdated_sale(paid_shop: PaidShop, charge: str) -> None:
    """Record a sale whose pending invoice is dated next year."""
    await record_sale(paid_shop, charge)
    record = (await paid_shop.shop.store.range(prefix=PENDING_DOCUMENTS)).records[-1]
    cause = replace(decode_cause(record.value), at_ms=now_ms() + YEAR_S * 1000)
    await paid_shop.shop.store.put(record.key, encode(cause))


async def issue_next_year(paid_shop: PaidShop, charge: str) -> None:
    await record_misdated_sale(paid_shop, charge)
    with patch("services.orders.invoices.issuing.now_ms", lambda: now_ms() + YEAR_S * 1000):
        assert await issue_all(paid_shop.shop.store)


async def exported_numbers(paid_shop: PaidShop, ahead_s: int = 0) -> list[int]:
    """Return the numbers in the export for the two days around a time."""
    start, end = (timestamp(now_ms() + (ahead_s + offset_s) * 1000) for offset_s in (-DAY_S, DAY_S))
    rows = await export_rows(paid_shop, f"issued_from={start}&issued_to={end}")
    return [int(row["number"].replace("-", "")) for row in rows]


async def test_new_series_has_the_true_date_and_every_series_is_exported(paid_shop: PaidShop) -> None:
    store = paid_shop.shop.store
    admin = await paid_shop.shop.admin()
    await record_sale(paid_shop)
    today = [1]
    next_year = []
    for incident in range(2):
        await issue_next_year(paid_shop, f"ch_wrong_{incident}")
        await record_sale(paid_shop, f"ch_later_{incident}")
        next_year += [today[-1] + 1, today[-1] + 2]
        issued = await export_rows(paid_shop)
        first_number = (await paid_shop.post_ok(admin, START_SERIES))["first_number"]
        assert format_document_number(first_number).endswith("-000001")
        assert await export_rows(paid_shop) == issued
        assert not (await audit(store)).violations

        await record_sale(paid_shop, f"ch_right_{incident}")
        today.append(first_number)
        assert await exported_numbers(paid_shop) == today
        assert await exported_numbers(paid_shop, YEAR_S) == next_year
    assert not (await audit(store)).violations

    await store.put(summary_key(3), b"damaged")  # the last of its series
    assert await exported_numbers(paid_shop) == today
    assert await exported_numbers(paid_shop, YEAR_S) == next_year


async def test_series_needs_an_admin_and_a_wrong_date(paid_shop: PaidShop) -> None:
    admin = await paid_shop.shop.admin()
    await problem(await paid_shop.post(admin, START_SERIES), 409, "series_not_ahead")
    await issue_next_year(paid_shop, "ch_1")
    await problem(await paid_shop.post(paid_shop.staff, START_SERIES), 403, "forbidden")
    await paid_shop.post_ok(admin, START_SERIES)
    await problem(await paid_shop.post(admin, START_SERIES), 409, "series_not_ahead")


async def test_document_still_pending_at_the_correction_gets_the_true_date(paid_shop: PaidShop) -> None:
    await record_misdated_sale(paid_shop, "ch_1")
    await record_sale(paid_shop, "ch_2")
    assert await exported_numbers(paid_shop) == [1, 2]


@pytest.mark.parametrize(("at_ms", "last_number"), [(0, 42), (1_800_000_000_000, 1_900_000_000_000_042)])
def test_new_series_follows_the_last_number_whatever_the_clock_says(at_ms: int, last_number: int) -> None:
    base = series_base(at_ms, last_number)
    assert base > last_number
    assert is_series_start(base + 1)


def test_each_restore_of_a_series_from_the_future_starts_a_different_one() -> None:
    delays_s = (0, 1, 3600, DAY_S, YEAR_S)
    bases = {series_base(1_800_000_000_000 + delay_s * 1000, 1_900_000_000_000_042) for delay_s in delays_s}
    assert len(bases) == len(delays_s)
