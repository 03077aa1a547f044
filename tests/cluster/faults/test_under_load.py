"""A short version of `make chaos`, with process faults and membership changes under load."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns.chaos import faults
from tests.campaigns.chaos.campaign import Chaos, Options
from tests.campaigns.chaos.faults import Fault
from tests.campaigns.chaos.schedule import plan

_PAUSE_FAULTS = ((faults.PauseLeader, 1.5), (faults.PauseFollower, 1.0), (faults.PauseAll, 1.0))
_NETWORK_FAULTS = ((faults.ResetClients, 1.5), (faults.Delay, 1.0))
_RESTART_FAULTS = (
    (faults.KillAll, 0.2),
    (faults.KillMajority, 0.5),
    (faults.RollingRestart, 0.0),
    (faults.TransferLeadership, 0.0),
)
_MEMBERSHIP_FAULTS = ((faults.JoinAndLeave, 0.0), (faults.ReplaceNode, 0.0), (faults.KillLeader, 0.3))


@pytest.mark.slow
@pytest.mark.parametrize(
    "steps",
    [_PAUSE_FAULTS + _NETWORK_FAULTS, _RESTART_FAULTS, _MEMBERSHIP_FAULTS],
    ids=["delays", "restarts", "members"],
)
async def test_faults_under_load_cause_no_violations(
    steps: tuple[tuple[type[Fault], float], ...], tmp_path: Path
) -> None:
    campaign = Chaos(Options(), tmp_path, plan=plan(*steps))
    await campaign.run()
    assert not campaign.violations
    assert [span.kind for span in campaign.spans] == [fault.kind for fault, _ in steps]
    assert campaign.checked_histories.keys() >= {"ledger", "register", "append", "bank", "sale", "counters"}


@pytest.mark.slow
async def test_jobs_and_backups_survive_worker_backup_and_leader_kills(tmp_path: Path) -> None:
    pytest.importorskip("pyrage")  # an optional dependency
    only = "kill a worker,kill the backup,remove a key,restore to a revision"
    campaign = Chaos(
        Options(only=only, pace=0.02, workers=0, pause_s=0.2), tmp_path, plan=plan((faults.KillLeader, 0.0))
    )
    await campaign.run()
    assert not campaign.violations
    assert all(campaign.counts[event] for event in (*only.split(","), "jobs done once"))
