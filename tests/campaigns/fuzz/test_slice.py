"""A short run of `make verify NAME=fuzz` with a fixed seed."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns.fuzz.campaign import Effort, endpoints_by_luck, fuzz_all
from tests.campaigns.fuzz.shops import SERVICES, FuzzedShop

pytestmark = pytest.mark.slow

_PHASES = {"admin": "examples,coverage,fuzzing"}  # an admin reaches every operation
_CALLERS = tuple(_PHASES)
_FOR_S = 3600  # longer than the per-test time limit, so that it never expires first
# Boundary values for every operation take thousands of requests, so that is left to `make verify`.
_COVERED = "POST /v1/orders"
_EFFORT = Effort(seed=1, examples=1, phases=_PHASES, time_limit_s=_FOR_S, covered=_COVERED)


async def test_no_response_breaks_the_document(tmp_path: Path) -> None:
    async with FuzzedShop(tmp_path, for_s=_FOR_S) as shop:
        outcomes = await fuzz_all(shop, SERVICES, _CALLERS, _EFFORT, lambda _: None)
        bad = [f"{one.service} as {one.who}:\n{one.report}" for one in outcomes if not one.is_good]
        assert not bad, "\n".join(bad)
        for service in SERVICES:
            never_asked, _ = await endpoints_by_luck(shop, service)
            assert not never_asked
        report = await shop.audited()
        assert report.is_clean, report.violations
        assert report.checked["orders"] > 12  # the 12 sample orders, plus some placed by the fuzzer
