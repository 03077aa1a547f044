"""Decides when it is safe for a node to silently lose the tail of its log.

A corrupt last batch looks like a torn write, and a rolled-back disk looks like a longer outage. Raft assumes that
neither happens, because a node that forgets an acknowledgement or a vote can help elect a leader that lacks committed
entries. Such losses are therefore injected only when they cannot break a guarantee, so that all safety checks can stay
enabled.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.campaigns.simulation.checks.disk_log import DurableLog

if TYPE_CHECKING:
    from tests.campaigns.simulation.cluster.world import World
    from tests.support.fakes.files import FaultyFiles


def is_replicated_elsewhere(world: World, log: DurableLog) -> bool:
    """Return whether, in every possible configuration, a quorum of other intact nodes holds all of this log.

    This includes uncommitted entries, because a leader may still count their acknowledgements.
    """
    checks = world.checks
    if checks.ledger.configuration is None or not log.terms:
        return False
    intact = {name for name, machine in world.machines.items() if machine.is_intact} - {log.name}
    for configuration in (checks.ledger.configuration, *checks.uncommitted_configurations()):
        holders = {
            member.name
            for member in configuration.members
            if member.name in intact
            and member.node_id == checks.newest_id(member.name)
            and (disk := checks.disk_of(member.name, member.node_id)) is not None
            and _holds(world, disk, log.last, log.terms[-1])
        }
        if not configuration.has_quorum(holders):
            return False
    return True


def _holds(world: World, disk: DurableLog, index: int, term: int) -> bool:
    """Return whether a disk holds an entry. A compacted entry counts only if it is committed."""
    return disk.holds(index, term) and (index >= disk.first or world.checks.ledger.is_committed(index, term))


def may_be_sole_voter(world: World, name: str) -> bool:
    """Return whether a copy of this node's disk could elect itself, however much the cluster grows afterwards."""
    configurations = (world.checks.ledger.configuration, *world.checks.uncommitted_configurations())
    return any(configuration is None or configuration.voters == {name} for configuration in configurations)


def has_same_vote(log: DurableLog, copy: FaultyFiles) -> bool:
    earlier = DurableLog(copy, log.directory, log.name, log.node_id, lambda _index, _term, _payload: None)
    earlier.refresh()
    return bool(earlier.terms) and (earlier.term, earlier.voted_for) == (log.term, log.voted_for)
