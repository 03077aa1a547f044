"""A short run of `make verify NAME=fuzz` with a fixed seed."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns.fuzz.campaign import Budget, coverage_gaps, fuzz_all
from tests.campaigns.fuzz.shops import SERVICES, FuzzedShop

pytestmark = pytest.mark.slow

_PHASES = {"admin": "examples,coverage,fuzzing"}  # an admin reaches every operation
_CALLERS = tuple(_PHASES)
_TIMEOUT_S = 3600  # longer than the per-test time limit, so that it never expires first
# Boundary values for every operation take thousands of requests, so that is left to `make verify`.
_COVERAGE_OPERATION = "POST /v1/orders"
_BUDGET = Budget(seed=1, examples=1, phases=_PHASES, time_limit_s=_TIMEOUT_S, coverage_operation=_COVERAGE_OPERATION)


async def test_responses_conform_to_openapi_document(tmp_path: Path) -> None:
    async with FuzzedShop(tmp_path, token_ttl_s=_TIMEOUT_S) as shop:
        outcomes = await fuzz_all(shop, SERVICES, _CALLERS, _BUDGET, lambda _: None)
        failures = [
            f"{outcome.service} as {outcome.caller}:\n{outcome.report}" for outcome in outcomes if not outcome.passed
        ]
        assert not failures, "\n".join(failures)
        for service in SERVICES:
            never_requested, _ = await coverage_gaps(shop, service)
            assert not never_requested
        report = await shop.run_audit()
        assert report.is_clean, report.violations
        assert report.checked["orders"] > 12  # the 12 sample orders, plus some placed by the fuzzer
