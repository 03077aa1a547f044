"""A short version of `make verify NAME=chaos-shop`. Outages and slow links are omitted because they take too long."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns.chaos_shop.campaign import Options, ShopChaos
from tests.campaigns.chaos_shop.kills import SERVICE_ROUND, STORE_ROUND, KillContext, Target, kill_schedule
from tests.campaigns.chaos_shop.outages import OUTAGES, schedule


async def test_shop_is_consistent_after_kills_and_provider_failures(tmp_path: Path) -> None:
    options = Options(
        minutes=0.15, shoppers=20, accounts=6, hot_products=5, think_s=0.2, shopper_timeout_s=3.0,
        service_kill_interval_s=1.5,
        store_kill_interval_s=2.0, pay_within_minutes=0.1, final_order_count=6, seed=3, has_outages=False,
        has_slow_links=False,
    )  # fmt: skip
    campaign = ShopChaos(options, tmp_path)
    await campaign.run()
    assert not campaign.violations
    stats = campaign.stats
    assert stats.shoppers is not None
    assert stats.shoppers.orders_read_back >= 20
    assert stats.final_orders_confirmed == 6
    assert set(stats.revocations_propagated) == {"erasures", "ended sessions"}
    assert campaign.processes_killed >= 3
    assert stats.audit["is_clean"] is True
    assert stats.audit["checked"]["orders"] >= stats.shoppers.orders_placed


def test_kill_schedule_is_deterministic_and_covers_every_target() -> None:
    length = sum(SERVICE_ROUND.values())
    first, same_seed, other_seed = (
        [next(kills) for _ in range(length)]
        for kills in (kill_schedule(seed, SERVICE_ROUND, 5.0) for seed in (1, 1, 2))
    )
    assert [kill[:3] for kill in first] == [kill[:3] for kill in same_seed]
    assert [kill[:3] for kill in first] != [kill[:3] for kill in other_seed]
    assert {kill.target for kill in first} == set(SERVICE_ROUND)


@pytest.mark.parametrize(("minutes", "down_s", "rounds"), [(2, 12.0, 1), (10, 60.0, 1), (25, 60.0, 2)])
def test_schedule_includes_every_outage(minutes: int, down_s: float, rounds: int) -> None:
    planned = list(schedule(1, 60.0 * minutes))
    assert sorted(outage for outage, _, _ in planned) == sorted(rounds * OUTAGES)
    assert {duration_s for _, _, duration_s in planned} == {down_s}
    assert planned[-1][1] + down_s < 60 * minutes


@pytest.mark.parametrize("target", [*STORE_ROUND, *SERVICE_ROUND], ids=lambda target: target.name)
def test_every_target_resolves_to_known_processes(target: Target) -> None:
    kill = next(kill_schedule(1, {target: 1}, 1.0))
    names = target.victims(KillContext("n2", ["n1", "n3"], kill.rng))
    known = {"n1", "n2", "n3", "users", "orders 1", "orders 2", "worker 1", "worker 2", "psp"}
    assert names
    assert set(names) <= known
    assert ("n2" in names) is (target.name in ("the leader", "two nodes"))
