from __future__ import annotations

import itertools
from collections import Counter
from pathlib import Path
from typing import cast

import pytest

from bench.rig.cluster import CLI_MODULE, Cluster
from tests.campaigns.chaos.campaign import SCRUB_EVENT, Options
from tests.campaigns.chaos.features.base import FeatureContext
from tests.campaigns.chaos.features.own_addresses import OwnAddresses
from tests.campaigns.chaos.lifecycle import COVERAGE, Lifecycle, walk
from tests.campaigns.chaos.procedures import (
    NAME_REUSED,
    Join,
    Leave,
    Move,
    MoveSeveral,
    Procedure,
    Rebuild,
    Recover,
    Replace,
    Restart,
    Restore,
)
from tests.campaigns.chaos.schedule import plan
from tests.campaigns.runner import Violation

_STEP_COUNT = 200  # fewer than a run of 30 minutes takes
_EVERY_PROCEDURE = (Join, Replace, Join, Move, MoveSeveral, Restart, Leave, Restore, Recover)


def first_steps(seed: int) -> list[tuple[type[Procedure], int]]:
    """Return each procedure at the start of a walk, with the number of nodes before it."""
    steps = []
    size = 1
    for planned in itertools.islice(walk(seed), _STEP_COUNT):
        procedure = cast(type[Procedure], planned.fault)
        steps.append((procedure, size))
        size = procedure.size_after(size)
    return steps


def test_seed_determines_the_walk() -> None:
    assert first_steps(1) == first_steps(1) != first_steps(2)


@pytest.mark.parametrize("seed", range(5))
def test_walk_grows_to_five_nodes_and_shrinks_to_one_with_every_procedure(seed: int) -> None:
    steps = first_steps(seed)
    assert {size for _, size in steps} == {1, 2, 3, 4, 5}
    assert {procedure for procedure, _ in steps} == set(_EVERY_PROCEDURE)
    assert (Leave, 2) in steps[steps.index((Join, 4)) :]


@pytest.mark.parametrize("seed", range(5))
def test_walk_replaces_a_node_while_the_log_is_complete(seed: int) -> None:
    order = [procedure for procedure, _ in first_steps(seed)]
    assert not any(issubclass(procedure, Rebuild) for procedure in order[: order.index(Replace)])


@pytest.mark.parametrize("missing", [Restore.kind, NAME_REUSED, "a procedure ends with a cluster of 5"])
def test_long_run_fails_if_it_covers_too_little(tmp_path: Path, missing: str) -> None:
    campaign = Lifecycle(Options(lifecycle=True, minutes=30), tmp_path)
    campaign.digest = "equal"
    campaign.counts.update([*COVERAGE, SCRUB_EVENT])
    assert campaign.passed
    campaign.counts[missing] = 0
    assert [criterion.measured for criterion in campaign.pass_criteria() if not criterion.kept] == [
        f"missing: {missing}"
    ]


async def test_write_that_only_one_node_knows_is_a_violation(tmp_path: Path) -> None:
    stray_path = tmp_path / "stray"
    stray_path.mkdir()
    async with Cluster(tmp_path, nodes=1) as cluster, Cluster(stray_path, nodes=1) as stray, cluster.client() as kv:
        addresses = {"n1": cluster.endpoints}
        context = FeatureContext(tmp_path, lambda: cluster.endpoints, CLI_MODULE, {}, 1, 1.0, Counter())
        writer = OwnAddresses(context, lambda: addresses)
        writer.kv = kv
        await writer.start()
        await writer.step()
        await writer.check_writes()

        addresses["stray"] = stray.endpoints
        while not any(b"/stray/" in key for key in writer.ledger.floor().puts):
            await writer.step()
        with pytest.raises(Violation, match=r"/stray/\d+' is missing"):
            await writer.check_writes()


class _RestoreOlderBackup(Restore):
    """Requires writes to survive that are newer than the backup, to simulate a backup that omits some."""

    async def stop(self, *names: str) -> None:
        await self.take_floor()  # this write may have been applied in time for the backup, unlike the next
        await self.take_floor()
        await super().stop(*names)


@pytest.mark.slow
async def test_restore_that_loses_a_write_before_the_backup_is_a_violation(tmp_path: Path) -> None:
    campaign = Lifecycle(Options(lifecycle=True, workers=0), tmp_path, plan=plan((_RestoreOlderBackup, 0.0)))
    await campaign.run()
    (violation,) = campaign.violations
    assert violation.rule == "writes through a node's own address survive"


@pytest.mark.slow
async def test_every_procedure_passes(tmp_path: Path) -> None:
    steps = plan(*((procedure, 0.0) for procedure in _EVERY_PROCEDURE))
    campaign = Lifecycle(Options(lifecycle=True, workers=0), tmp_path, plan=steps)
    await campaign.run()
    assert campaign.violations == []
    assert campaign.counts[NAME_REUSED] > 0
