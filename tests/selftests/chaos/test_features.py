"""Tests that the feature checks of `make chaos` can fail. For restores, `--without` proves this."""

from __future__ import annotations

from pathlib import Path

import pytest

import kvstore
from tests.campaigns.chaos.features.jobs import check_effects, check_runs, parse_runs
from tests.campaigns.chaos.features.rights import Change, RestoreTimes, check_grants
from tests.campaigns.chaos.features.worker import QUEUE_NAME, Payment, pay_with_asyncio
from tests.campaigns.chaos.without import PROTECTIONS
from tests.campaigns.runner import Violation
from tests.campaigns.simulation.faults.mutants import Patches
from tests.support.stores import embedded_store

pytestmark = pytest.mark.slow


async def test_lost_duplicated_and_leftover_jobs_are_violations(tmp_path: Path) -> None:
    async def run_job(number: int) -> None:
        await kv.run_transaction(lambda txn: pay_with_asyncio(txn, kvstore.TypedJob("id", Payment(number), 1)))

    async with embedded_store(tmp_path / "store") as kv:
        await run_job(0)
        with pytest.raises(Violation, match=r"takes effect once.*\(1, 0\)"):
            await check_effects(kv, 2)
        await run_job(1)
        await check_effects(kv, 2)
        await kv.queue(QUEUE_NAME, Payment).put(Payment(0))
        with pytest.raises(Violation, match="no jobs or dead letters remain"):
            await check_effects(kv, 2)
        await kv.add(Payment(0).account, 1)
        with pytest.raises(Violation, match="each balance is the sum"):
            await check_effects(kv, 2)
        await run_job(1)
        with pytest.raises(Violation, match=r"takes effect once.*\(1, 2\)"):
            await check_effects(kv, 2)


def test_job_may_overlap_or_be_abandoned_only_after_lease_loss() -> None:
    lease_lost = "note renewed 1 0\nnote begun 7 1\nnote renewed 2 6\n"
    healthy = lease_lost.replace("renewed 2", "renewed 1")
    other = parse_runs("other", "note begun 7 5\n", 9, is_killed=True)
    check_runs(parse_runs("first", lease_lost, 7, is_killed=False) + other)
    with pytest.raises(Violation, match="runs concurrently"):
        check_runs(parse_runs("first", healthy, 7, is_killed=True) + other)
    with pytest.raises(Violation, match="finishes the jobs it starts"):
        check_runs(parse_runs("first", healthy, 7, is_killed=False))


@pytest.mark.parametrize(
    ("restored", "rule"), [("ab", "revoked later"), ("ac", "granted later"), ("", "never revoked")]
)
def test_restore_with_extra_or_missing_keys_is_a_violation(restored: str, rule: str) -> None:
    def keys(names: str) -> frozenset[tuple[str, str, bytes]]:
        return frozenset((name, "key", b"") for name in names)

    changes = [Change("b", 0, 1, 1, 2, keys("ab"), keys("")), Change("c", 0, 9, 5, 6, keys("ac"), keys("b"))]
    check_grants(keys("a"), changes, 0, 4, RestoreTimes(3, 4, 7))
    with pytest.raises(Violation, match=rule):
        check_grants(keys(restored), changes, 0, 4, RestoreTimes(3, 4, 7))


@pytest.mark.parametrize("name", PROTECTIONS)
def test_patch_that_disables_a_protection_still_applies(name: str) -> None:
    patches = Patches()
    PROTECTIONS[name](patches)  # raises OutdatedMutant if the patched code has changed
    patches.undo()
