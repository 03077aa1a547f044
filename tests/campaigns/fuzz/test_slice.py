"""A short version of `make verify NAME=fuzz`: each service, with a fixed seed."""

from __future__ import annotations

from pathlib import Path

from tests.campaigns.fuzz.campaign import Effort, endpoints_by_luck, fuzz_all
from tests.campaigns.fuzz.shops import SERVICES, FuzzedShop
from tests.support.length import length

# In the long form, these kinds of callers together do every phase once.
_PHASES = length(
    short={"admin": "examples,coverage,fuzzing"},  # an admin reaches every operation
    long={"nobody": "fuzzing", "customer": "fuzzing", "staff": "examples,fuzzing", "admin": "coverage,stateful"},
)
_CALLERS = tuple(_PHASES)
_FOR_S = 3600  # longer than any test may take, so a slow machine meets no other limit
# The limits of all operations take thousands of requests. `make verify` tries them.
_COVERED = length(short="POST /v1/orders", long="")
_EFFORT = Effort(seed=1, examples=length(short=1, long=3), phases=_PHASES, time_limit_s=_FOR_S, covered=_COVERED)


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
        assert report.checked["orders"] > 12  # the prepared orders, and some that fuzzing has placed
