"""The smallest run of `make chaos-backup`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.patience import PATIENCE_S

pytest.importorskip("pyrage")  # a client alone works without it

from tests.chaos_backup.campaign import Backups, Options


async def test_a_restore_is_exact_after_kills_of_the_leader_and_of_the_follower(tmp_path: Path) -> None:
    # How much is lost depends on the speed of the machine. Only the campaign judges that.
    campaign = Backups(Options(kills=1, pause=0.05, restores=1, times=0, writers=2, loss=PATIENCE_S), tmp_path)
    await campaign.run()
    assert campaign.is_good, (campaign.violations, campaign.promises())
