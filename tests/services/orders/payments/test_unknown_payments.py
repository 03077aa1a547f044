"""The list of unknown payments is reported as complete only if every charge was compared."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

import kvstore
from demo.sandbox.adapter import CARD
from services.orders.payments.unknown_payments import PAGES_MAX, UnknownPayments
from services.orders.providers.provider import Charge, ChargeEntry, ProviderUnknown
from services.orders.records.restores import LIST_PAYMENTS_JOB, read_restore
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.support.shop.job_runs import create_job_run

ENTRY = ChargeEntry("77:1:authorise", Charge("ch", "EUR", 700, 700, 0))


async def scan_last_page(store: kvstore.Client, name: str, charges: AsyncMock) -> None:
    """Scan the last permitted page of provider `name`, in a shop whose only provider lists `charges`."""
    job = jobs.put(Service.ORDERS, LIST_PAYMENTS_JOB, "0", provider=name, pages=PAGES_MAX - 1, from_ms=0)
    await store.txn(success=[job])
    record = await store.get(job.key)
    assert record is not None
    provider = Mock(method=CARD, charges=charges, refunds=AsyncMock())
    payments = UnknownPayments(store, {CARD.name: provider}, {CARD.name: AsyncMock()})
    await payments.list_page(create_job_run(store, Service.ORDERS, record))


@pytest.mark.parametrize(
    ("name", "page", "is_complete"), [(CARD.name, [], True), (CARD.name, [ENTRY], False), ("uninstalled", [], False)]
)
async def test_list_is_complete_only_if_the_scan_reaches_the_end(
    store: kvstore.Client, name: str, page: list[ChargeEntry], is_complete: bool
) -> None:
    await scan_last_page(store, name, AsyncMock(return_value=page))
    assert (await read_restore(store)).are_payments_listed == is_complete


async def test_scan_is_retried_if_the_provider_does_not_respond(store: kvstore.Client) -> None:
    with pytest.raises(kvstore.Again):
        await scan_last_page(store, CARD.name, AsyncMock(side_effect=ProviderUnknown("timeout", "no response")))
    assert not (await read_restore(store)).are_payments_listed
