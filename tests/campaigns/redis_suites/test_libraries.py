"""A short run of the flows that need only redis-py. `make verify` runs every flow and also kills nodes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvstore.redis.gateway.gateway import Gateway
from tests.campaigns.redis_suites.flows import FLOWS, Target
from tests.campaigns.redis_suites.flows.books.ledger import Ledger, OutcomeUnknown, Refused
from tests.support.stores import embedded_store

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", ["books", "redis", "redis-asyncio", "redis-lock", "flask"])
async def test_flow_completes_one_round(tmp_path: Path, name: str) -> None:
    async with embedded_store(tmp_path / "store") as store:
        gateway = Gateway(lambda _: store, None)
        await gateway.start("127.0.0.1:0")
        try:
            target = Target(int(gateway.address.rpartition(":")[2]), 1, lambda: True)
            await asyncio.to_thread(FLOWS[name], target)
        finally:
            await gateway.stop()
        assert target.count == 1


def sample_ledger() -> Ledger:
    ledger = Ledger()
    with ledger.write("sure", 5):
        pass
    with pytest.raises(Refused), ledger.write("refused", 7):
        raise Refused
    with pytest.raises(OutcomeUnknown), ledger.write("unknown", 1):
        raise OutcomeUnknown
    return ledger


@pytest.mark.parametrize(("total", "is_valid"), [(4, False), (5, True), (6, True), (7, False), (12, False)])
def test_sum_may_include_unknown_but_not_rejected_writes(total: int, is_valid: bool) -> None:
    if is_valid:
        sample_ledger().check_sum(total)
    else:
        with pytest.raises(AssertionError, match="expected 5 to 6"):
            sample_ledger().check_sum(total)


def test_lost_duplicated_and_rejected_names_are_detected() -> None:
    sample_ledger().check_names(["sure"])
    sample_ledger().check_names(["unknown", "sure"])
    sample_ledger().check_names([], missing_max=1)
    for names, message in (
        ([], "1 lost"),
        (["sure", "sure"], "1 duplicated"),
        (["sure", "refused"], "1 rejected or never written"),
    ):
        with pytest.raises(AssertionError, match=message):
            sample_ledger().check_names(names)
