"""Which refusals to create a payment alert the owner."""

from __future__ import annotations

import pytest

import kvstore
from services.orders.payments.refusals import RefusalCounter
from services.orders.providers.provider import Authorise, ProviderRefused, RequiresAction, Result
from services.shared.incidents.records import read_incidents
from services.shared.incidents.tracker import incident_tracker
from services.shared.store.owners import Service
from tests.support.fakes.fake_stripe import RETURN_URL, fake_stripe


async def test_alert_needs_several_orders_without_a_success(store: kvstore.Client) -> None:
    counter = RefusalCounter(store)
    unexpected = ProviderRefused("parameter_unknown", "", is_unexpected=True)
    created = RequiresAction("cs_1")

    async def alerts_after(result: Result | ProviderRefused, *order_ids: int, provider: str = "stripe") -> bool:
        for order_id in order_ids:
            counter.record(provider, order_id, result)
        await incident_tracker(store).save(store, Service.ORDERS)
        return bool(await read_incidents(store, Service.ORDERS))

    assert not await alerts_after(unexpected, 1, 1, 1, 2)
    assert not await alerts_after(created, 3)
    assert not await alerts_after(unexpected, 4, 5)
    assert not await alerts_after(ProviderRefused("email_invalid", ""), 6, 7, 8)
    assert await alerts_after(unexpected, 9)
    assert await alerts_after(created, 10, provider="other")
    assert not await alerts_after(created, 11)


@pytest.mark.parametrize(
    ("error", "is_unexpected"),
    [
        ({"code": "parameter_unknown", "param": "managed_payments"}, True),
        ({"code": "parameter_unknown", "param": "cancel_url"}, True),
        ({"code": "parameter_missing", "param": "success_url"}, True),
        ({"message": "email_invalid: customer_email"}, True),
        ({"code": "amount_too_small"}, False),
        ({"param": "customer_email", "message": "parameter_unknown"}, False),
        ({"code": "account_invalid"}, False),
    ],
)
async def test_stripe_refusals_are_classified_by_code_and_parameter(error: dict[str, str], is_unexpected: bool) -> None:
    request = Authorise("1:1:authorise", amount=1000, currency="EUR", reference="Order 1", return_url=RETURN_URL)
    async with fake_stripe() as stripe:
        stripe.errors["POST"] = 400, {"error": {"type": "invalid_request_error", **error}}
        with pytest.raises(ProviderRefused) as raised:
            await stripe.provider().authorise(request)
    assert raised.value.is_unexpected == is_unexpected
    assert not raised.value.is_retryable
