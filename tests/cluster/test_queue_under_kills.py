"""A short version of `make chaos-queue`."""

from __future__ import annotations

from pathlib import Path

from tests.chaos_queue.campaign import LEADER_KILLED, WORKER_KILLED, Options, QueueChaos


class Short(QueueChaos):
    one_round = (WORKER_KILLED, LEADER_KILLED)


async def test_each_effect_happens_once_although_a_worker_and_the_leader_are_killed(tmp_path: Path) -> None:
    campaign = Short.parse(Options, ["--jobs=300", "--faults=2", "--workers=2", "--lease-s=1", f"--out={tmp_path}"])
    await campaign.run()
    assert campaign.is_good, campaign.markdown()
