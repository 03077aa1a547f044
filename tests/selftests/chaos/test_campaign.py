from __future__ import annotations

from pathlib import Path

import pytest

from bench.rig.patience import until
from tests.campaigns.chaos.campaign import KINDS, SCRUB_EVENT, Chaos, Options, evaluate_availability
from tests.campaigns.chaos.faults import Fault, KillLeader, LeaderBitFlip, LeaderDiskHangs, ResetClients
from tests.campaigns.chaos.meter import FaultSpan
from tests.campaigns.chaos.schedule import plan

pytestmark = pytest.mark.slow


def leader_kills(*unavailable_s: float) -> list[FaultSpan]:
    return [
        FaultSpan(number, KillLeader.kind, "n1", 10.0 * number, 10.0 * number + 2, 10.0 * number + 4, gap_s, gap_s)
        for number, gap_s in enumerate(unavailable_s)
    ]


def test_fast_recoveries_meet_all_targets() -> None:
    results = evaluate_availability(leader_kills(*[0.2] * 29, 1.4), Options(minutes=20))
    assert [criterion.kept for criterion in results] == [True, True, True]


@pytest.mark.parametrize(
    ("unavailable_s", "missed"),
    [
        ([0.2] * 29, "at least 30"),
        ([0.2] * 27 + [1.6] * 3, "p95"),
        ([0.2] * 29 + [3.1], "over 3 s"),
    ],
)
def test_slow_recoveries_or_too_few_kills_miss_a_target(unavailable_s: list[float], missed: str) -> None:
    results = evaluate_availability(leader_kills(*unavailable_s), Options(minutes=20))
    (text,) = [criterion.text for criterion in results if not criterion.kept]
    assert missed in text


@pytest.mark.parametrize("fault", [LeaderDiskHangs, LeaderBitFlip])
@pytest.mark.parametrize(("gap_s", "kept"), [(4.9, True), (5.1, False)])
def test_writes_must_resume_within_five_seconds_of_a_disk_fault(fault: type[Fault], gap_s: float, kept: bool) -> None:
    span = FaultSpan(1, fault.kind, "n1", 0.0, 10.0, 11.0, gap_s, gap_s)
    assert [criterion.kept for criterion in evaluate_availability([span], Options(only="disk"))] == [kept]


def test_long_campaign_fails_on_missing_event_or_excessive_data_loss(tmp_path: Path) -> None:
    campaign = Chaos(Options(minutes=10), tmp_path)
    campaign.spans = leader_kills(*[0.2] * 15)
    campaign.digest = "equal"
    campaign.losses_s = [0.3]
    campaign.counts.update([*KINDS, SCRUB_EVENT])
    assert campaign.passed
    campaign.counts["compact"] = 0
    campaign.losses_s = [0.3, 2.1]
    assert [criterion.measured for criterion in campaign.pass_criteria() if not criterion.kept] == [
        "missing: compact",
        "2.10 s",
    ]
    assert "| compact | 0 |" in campaign.markdown()


async def test_applying_a_retried_request_twice_is_a_violation(tmp_path: Path) -> None:
    options = Options(main="tests.campaigns.chaos.without_deduplication")
    campaign = Chaos(options, tmp_path, plan=plan((ResetClients, 3.0)))
    await campaign.run()
    (violation,) = campaign.violations
    assert violation.rule.startswith(("history: ", "the final histories")), violation


class _UnannouncedKill(KillLeader):
    """Kills a node without the campaign's knowledge, to simulate a crash."""

    kind = "unannounced kill"

    async def inject(self) -> None:
        self.record_start(self.leader)
        process = self.cluster.nodes[self.leader].process
        assert process is not None
        process.kill()

    async def heal(self) -> None: ...


class _UnannouncedBitFlip(LeaderBitFlip):
    """Damages a node without the campaign's knowledge, to simulate damage spreading from another node."""

    async def inject(self) -> None:
        await super().inject()
        self.expected_alarms.clear()

    async def heal(self) -> None:
        await self.damage.wait_for_detection()
        await until(lambda: False)  # the campaign must cancel this


async def test_unexpected_damage_is_a_violation(tmp_path: Path) -> None:
    campaign = Chaos(Options(workers=0), tmp_path, plan=plan((_UnannouncedBitFlip, 0.0)))
    await campaign.run()
    (violation,) = campaign.violations
    assert violation.rule == "damage does not spread"


async def test_unexpected_node_exit_is_a_violation(tmp_path: Path) -> None:
    campaign = Chaos(Options(), tmp_path, plan=plan((_UnannouncedKill, 5.0)))
    await campaign.run()
    (violation,) = campaign.violations
    assert violation.rule == "no node exits unexpectedly"
