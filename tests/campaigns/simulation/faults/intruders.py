"""Attacks by outsiders, former members and learners that try to lead, and by voters that report huge terms.

An intruder completes its handshake and sends its messages within one of the victim's callbacks, so the victim's applied
state is known exactly. A former member does not attack a node that missed its removal, which has no defence
(docs/operate/security.md). If an attack succeeds, the usual checks find a log entry that no leader created.
"""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING, Any, cast

from msgspec.structs import replace

from kvstore.raft.membership.proofs import NodeKey
from kvstore.raft.model.fsm import EntryKind
from kvstore.raft.model.members import Configuration
from kvstore.raft.wire import messages
from kvstore.raft.wire.transport import Identity

if TYPE_CHECKING:
    from tests.campaigns.simulation.cluster.machine import Machine
    from tests.campaigns.simulation.cluster.world import World

_HUGE_NUMBER = 1 << 61
_ATTACKER_KEY = NodeKey(bytes(32))


class Intruders:
    """Implements the `intruder` fault."""

    def __init__(self, world: World, rng: Random) -> None:
        self._world = world
        self._rng = rng
        self._stolen_credentials: dict[str, tuple[Any, NodeKey]] = {}  # node id -> (latest roster, key)

    def on_boot(self, machine: Machine) -> None:
        if machine.node is not None:
            raft = cast("Any", machine.node.raft)
            self._stolen_credentials[raft.node_id] = raft.peers.roster, raft.peers._key

    def attack(self, victim: Machine) -> None:
        """Run every attack. Must be called as a callback of the victim's process."""
        if victim.node is None or self._world.is_over:
            return
        raft = cast("Any", victim.node.raft)
        raft._iterate()  # process pending messages first, as they may change the membership
        if raft.failure is not None or not raft.machine.members:
            return
        applied = Configuration.decode(raft.machine.members)
        if not applied.number:
            return
        for identity, key in self._outsiders(raft, applied) + self._former_members(raft):
            if raft.peers.accept(key.sign_identity(replace(identity, key=key.public), victim.name)) is None:
                self._send_forgeries(raft, identity.name)
        for learner in sorted(applied.learners - raft.peers.roster.voters - {victim.name}):
            self._send_forgeries(raft, learner)
        if voters := sorted(applied.voters - {victim.name}):
            # The first term must be rejected. The second is the highest that earlier versions accepted, and the cluster
            # must keep working after it.
            term = messages.NUMBER_MAX - 1 if self._rng.random() < 0.9 else (1 << 62) - 1
            raft.received(self._rng.choice(voters), messages.encode(messages.TermNotice(term)))
        raft._iterate()

    def _outsiders(self, raft: Any, applied: Configuration) -> list[tuple[Identity, NodeKey]]:
        """Return an identity with a forged admission and, if possible, one with a member's name and id."""
        cluster_id = raft.config.cluster_id
        credential = self._rng.choice(applied.credentials)
        member = applied.get(credential.name)
        assert member is not None
        forged_admission = replace(
            _ATTACKER_KEY.admit(cluster_id, _ATTACKER_KEY.public, _HUGE_NUMBER), signer=credential.key
        )
        identities = [
            Identity(
                cluster_id, "stranger", "id", member_at=(_HUGE_NUMBER, _HUGE_NUMBER), admissions=(forged_admission,)
            )
        ]
        if credential.name != raft.config.name and raft.peers.members.has_member(member.name, member.node_id):
            identities.append(Identity(cluster_id, member.name, member.node_id))
        return [(identity, _ATTACKER_KEY) for identity in identities]

    def _former_members(self, raft: Any) -> list[tuple[Identity, NodeKey]]:
        """Return the removed members with their real keys and admissions, if the victim has applied their removal."""
        ledger = self._world.checks.ledger
        if raft.machine.applied_index < ledger.configuration_index:
            return []
        identities = []
        for node_id, (roster, key) in self._stolen_credentials.items():
            identity = roster.own
            is_member = ledger.is_member(identity.name, node_id) or raft.peers.members.has_member(
                identity.name, node_id
            )
            if node_id in ledger.removed and not is_member and identity.name != raft.config.name:
                identities.append((replace(identity, member_at=(_HUGE_NUMBER, _HUGE_NUMBER)), key))
        return identities

    def _send_forgeries(self, raft: Any, name: str) -> None:
        wal = raft.storage.wal
        term = wal.term + 1000
        entry = bytes([EntryKind.NOOP]) + b"forged"
        for message in (
            messages.AppendEntries(term, 0, wal.last_index, wal.last_term, ((term, entry),)),
            messages.RequestVote(term + 1, _HUGE_NUMBER, term, transfer=True),
        ):
            raft.received(name, messages.encode(message))
