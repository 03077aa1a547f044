from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

import aiohttp
import pytest

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from demo.sandbox.adapter import CARD, PAGE, QR_CODE, SandboxProvider
from services.orders.providers.contract_tests import (
    CHECKS,
    ContractBroken,
    Rig,
    late_refund_failure_is_reported,
    lost_response_raises_provider_unknown,
    request_is_found_after_a_lost_response,
)
from services.orders.providers.offline import BankTransfer, CashOnDelivery
from services.orders.providers.provider import (
    Declined,
    Lookup,
    Method,
    Operation,
    Provider,
    ProviderUnknown,
    RequiresAction,
    Result,
    key_from_plain,
    plain_key,
    request_key,
)
from services.shared.store.ids import ID_MAX
from tests.support.shop.psp import API_KEY, WEBHOOK_SECRET, Psp


class SandboxRig(Rig):
    def __init__(self, psp: Psp, method: Method, provider_class: type[SandboxProvider] = SandboxProvider) -> None:
        def open_provider(session: aiohttp.ClientSession) -> Provider:
            return provider_class(session, psp.url, API_KEY, [WEBHOOK_SECRET], timeout_s=PATIENCE_S, method=method)

        token, declined_token = ("tok_ok", "tok_declined") if method is CARD else ("", "")
        super().__init__(open_provider(psp.session), reopen=open_provider, token=token, declined_token=declined_token)
        self._psp = psp

    async def pay(self, action: RequiresAction) -> None:
        form = {"decision": "approve"}
        async with self._psp.session.post(action.url or action.qr, data=form, allow_redirects=False) as response:
            assert response.status == (303 if action.url else 200)  # QR payments do not redirect to the shop

    async def forget_keys(self) -> bool:
        return (await self._psp.request("POST", "/control/forget-keys"))[0] == 200

    async def fail_refund(self, refund_id: str) -> bool:
        return (await self._psp.request("POST", f"/control/refunds/{refund_id}/fail"))[0] == 200

    async def webhook(self, key: str) -> tuple[Mapping[str, str], bytes]:
        def matching_webhooks() -> list[tuple[Mapping[str, str], bytes]]:
            return [delivery for delivery in self._psp.merchant.deliveries if json.loads(delivery[1])["key"] == key]

        async def has_arrived() -> bool:
            return bool(matching_webhooks())

        await until(has_arrived, PATIENCE_S, "a webhook", poll_s=0.01)
        return matching_webhooks()[0]


@pytest.mark.parametrize(("method", "expected_skips"), [(CARD, 1), (PAGE, 1), (QR_CODE, 3)], ids=["card", "page", "qr"])
async def test_sandbox_satisfies_the_contract(tmp_path: Path, method: Method, expected_skips: int) -> None:
    async with Psp(tmp_path) as psp:
        skip_reasons = [reason for check in CHECKS if (reason := await check(SandboxRig(psp, method)))]
    assert len(skip_reasons) == expected_skips, skip_reasons


@pytest.mark.parametrize("provider", [BankTransfer("IBAN DE00 1234"), CashOnDelivery()], ids=["transfer", "cash"])
async def test_manual_payment_methods_satisfy_the_contract(provider: Provider) -> None:
    for check in CHECKS:
        await check(Rig(provider))


async def test_contract_fails_adapter_that_cannot_look_up_by_request_key(tmp_path: Path) -> None:
    class ChargeIdOnlyProvider(SandboxProvider):
        async def find(self, lookup: Lookup, *, traceparent: str | None = None) -> Result | None:
            return await super().find(lookup) if lookup.charge else None

    async with Psp(tmp_path) as psp:
        with pytest.raises(ContractBroken, match="expected the charge ch_"):
            await request_is_found_after_a_lost_response(SandboxRig(psp, CARD, ChargeIdOnlyProvider))


async def test_contract_fails_adapter_that_hides_outage_or_failed_refund(tmp_path: Path) -> None:
    class ErrorHidingProvider(SandboxProvider):
        async def find(self, lookup: Lookup, *, traceparent: str | None = None) -> Result | None:
            try:
                result = await super().find(lookup)
            except ProviderUnknown:
                return None
            return None if isinstance(result, Declined) else result

    async with Psp(tmp_path) as psp:
        for check in (lost_response_raises_provider_unknown, late_refund_failure_is_reported):
            with pytest.raises(ContractBroken, match="but found None"):
                await check(SandboxRig(psp, CARD, ErrorHidingProvider))


@pytest.mark.parametrize("operation", Operation)
def test_plain_key_is_short_alphanumeric_and_reversible(operation: Operation) -> None:
    for key in (request_key(1, 1, operation), request_key(ID_MAX, 999_999, operation, 999_999)):
        plain = plain_key(key)
        assert (len(plain) <= 30, plain.isalnum(), key_from_plain(plain)) == (True, True, key)
    assert key_from_plain("order 12") is None
