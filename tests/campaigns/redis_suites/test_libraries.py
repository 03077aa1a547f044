"""A short run of the flows that need only redis-py. `make verify` runs every flow and also kills nodes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvstore.redis.gateway.gateway import Gateway
from tests.campaigns.redis_suites.flows import FLOWS, Target
from tests.campaigns.redis_suites.flows.books.ledger import Ledger, Refused, Unknown
from tests.support.stores import embedded_store

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", ["books", "redis", "redis-asyncio", "redis-lock", "flask"])
async def test_a_program_works(tmp_path: Path, name: str) -> None:
    async with embedded_store(tmp_path / "store") as store:
        gateway = Gateway(lambda _: store, None)
        await gateway.start("127.0.0.1:0")
        try:
            target = Target(int(gateway.address.rpartition(":")[2]), 1, lambda: True)
            await asyncio.to_thread(FLOWS[name], target)
        finally:
            await gateway.stop()
        assert target.count == 1


def ledger() -> Ledger:
    """Return a ledger with one acknowledged, one rejected and one unknown write."""
    written = Ledger()
    with written.write("sure", 5):
        pass
    with pytest.raises(Refused), written.write("refused", 7):
        raise Refused
    with pytest.raises(Unknown), written.write("unknown", 1):
        raise Unknown
    return written


@pytest.mark.parametrize(("found", "fits"), [(4, False), (5, True), (6, True), (7, False), (12, False)])
def test_a_sum_fits_if_only_the_unknown_may_be_in_it(found: int, fits: bool) -> None:
    if fits:
        ledger().check_sum(found)
    else:
        with pytest.raises(AssertionError, match="expected 5 to 6"):
            ledger().check_sum(found)


def test_names_fit_if_each_is_there_once() -> None:
    ledger().check_names(["sure"])
    ledger().check_names(["unknown", "sure"])
    ledger().check_names([], may_lack=1)
    for found, wrong in (
        ([], "1 lost"),
        (["sure", "sure"], "1 duplicated"),
        (["sure", "refused"], "1 rejected or never written"),
    ):
        with pytest.raises(AssertionError, match=wrong):
            ledger().check_names(found)
