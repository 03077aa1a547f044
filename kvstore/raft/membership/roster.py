"""Decides which nodes may talk to this one, and which of them may lead or ask for votes. Pure.

A node looks at two configurations: the one **in force**, and the newest one that is surely **committed**. They differ
while a change is under way, and then the members of both count: the change may still be lost.

**A member** is accepted under its recorded node id. If its key is recorded, it must have signed with that key. A known
name with another id has lost its disk. Its votes and acknowledgements are worthless, so this node refuses it.

**A node that got its vote while this node was unavailable** is accepted if it proves that (`proofs.py`). Without it,
this node could never catch up. It may have the name of a member that it has replaced. To have its proof, it must hold
everything that was committed before, including the removal of its predecessor. So its votes are as good as any
member's.

**Everybody else** is refused in the handshake. A removed node learns of its removal from that refusal.

**A configuration without keys** is that of a cluster in its first moments. Nobody can prove anything then. So an
unknown name is accepted, and a known name with another id if it claims to be newer than our configuration
(`member_at`). But an unknown name is only listened to while this node hears no other leader.

The log of a recovered cluster begins with the configurations of its ancestor. A node that joins passes through them.
They count as configurations without keys, because no admission of the new cluster leads back to them.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from kvstore.protocol.model import Member
from kvstore.raft.membership import proofs
from kvstore.raft.model.config import RaftConfig
from kvstore.raft.model.members import MEMBERS_MAX, Configuration
from kvstore.raft.wire.messages import (
    AppendReply,
    Message,
    PreVote,
    PreVoteReply,
    ReadAck,
    ReadRequest,
    SnapshotRequest,
    StateDigest,
    TermNotice,
)
from kvstore.raft.wire.transport import Identity

# All members may have been replaced after the end of our log. The limit is needed for a configuration without keys:
# without TLS, anybody who reaches this port can report any number of names, and this node dials them all.
UNKNOWN_MAX = MEMBERS_MAX
_NOWHERE = (0, 0)
# A learner asks for pre-votes to find out whether it was removed. A pre-vote changes nothing.
_OF_LEARNERS = (AppendReply, ReadAck, ReadRequest, TermNotice, PreVote, SnapshotRequest, StateDigest)


def own_identity(config: RaftConfig, node_id: str, key: bytes = b"") -> Identity:
    """Return the identity that this node reports to others. `key` is its public key."""
    peer_address = config.peer_address or config.listen_address
    return Identity(
        config.cluster_id,
        config.name,
        node_id,
        peer_address,
        config.client_address,
        version=config.version,
        founders=config.founders,
        key=key,
    )


class Roster:
    """The members, and the other nodes that were accepted since this node started (the last `UNKNOWN_MAX`).

    `voters` has the names of all nodes that have a vote: in one of the two configurations, or by their proof.
    """

    __slots__ = ("_committed", "_committed_at", "_configured", "_members", "_members_at", "_seen", "own", "voters")

    def __init__(self, own: Identity, configured: Iterable[Member] = ()) -> None:
        """`configured`: the members in this node's settings. Only their addresses are used."""
        self.own = own
        self._configured = {member.name: member.peer_address for member in configured}
        self._seen: dict[str, Identity] = {}
        self._members = self._committed = Configuration()
        self._members_at = self._committed_at = _NOWHERE
        self.voters: frozenset[str] = frozenset()

    def set_members(
        self, members: Configuration, at: tuple[int, int], committed: Configuration, committed_at: tuple[int, int]
    ) -> None:
        """Replace the configuration in force, and the committed one. Each comes with a place (term, index) in the log
        at which it holds."""
        members, committed = members.within(self.own.cluster_id), committed.within(self.own.cluster_id)
        self._members, self._members_at = members, at
        self._committed, self._committed_at = committed, committed_at
        name, node_id = self.own.name, self.own.node_id
        if not members.holds(name, node_id):
            members, at = committed, committed_at if committed.holds(name, node_id) else _NOWHERE
        credential = members.credential(name, node_id)
        self.own = msgspec.structs.replace(
            self.own, member_at=at, admissions=credential.admissions if credential else ()
        )
        self._seen = {name: seen for name, seen in self._seen.items() if self.judge(seen) is None}
        self._find_voters()

    def _find_voters(self) -> None:
        proven = {name for name, seen in self._seen.items() if self._is_admitted(seen)}
        self.voters = self._members.voters | self._committed.voters | proven

    # --- who may talk -------------------------------------------------------------------------------------------------

    def judge(self, identity: Identity) -> tuple[str, str] | None:
        """Return None if this node may talk to us, otherwise (error code, message)."""
        name, node_id = identity.name, identity.node_id
        member = self._members.get(name)
        if (member is not None and member.node_id in ("", node_id)) or self._committed.holds(name, node_id):
            credential = self._members.credential(name, node_id) or self._committed.credential(name, node_id)
            if credential is None or (identity.key == credential.key and proofs.is_signed(identity, self.own.name)):
                return None
            return "node_identity_changed", (
                f"{name} does not prove that it has the key of member {name}: its file KEY was lost"
            )
        if self._is_admitted(identity):
            return None
        if not self._committed.number and (member is None or identity.member_at > self._members_at):
            return None
        return self._refusal(identity, is_name_taken=member is not None)

    def _is_admitted(self, identity: Identity) -> bool:
        return proofs.is_admitted(identity, self._committed) and proofs.is_signed(identity, self.own.name)

    def _refusal(self, identity: Identity, *, is_name_taken: bool) -> tuple[str, str]:
        name, us = identity.name, self.own.name
        if _NOWHERE < identity.member_at <= self._committed_at:
            return "removed_from_cluster", f"{name} was removed from the cluster"
        if is_name_taken and identity.member_at <= self._members_at:
            return "node_identity_changed", (
                f"member {name} is known with another node id than {identity.node_id}: its data directory was lost or "
                f"swapped. Remove it with `kvstore leave {name}`, then join it again"
            )
        if identity.member_at == _NOWHERE:
            return "not_a_member", f"{name} is not a member yet; `kvstore join` adds it"
        return "member_unknown", f"{us} does not know {name} as a member yet, and has no proof that it is one"

    def may_lead(self, peer: str, leader: str) -> bool:
        """Return whether the peer may lead, or ask for votes. `leader` is the one that this node hears, or empty."""
        return peer in self.voters or (not self._committed.number and leader in ("", peer))

    def may_say(self, peer: str, message: Message, leader: str) -> bool:
        """Return whether this node listens to the message. `leader` is the one that this node hears, or empty."""
        if self.may_lead(peer, leader):
            return True
        if self._members.get(peer) is None and self._committed.get(peer) is None:
            return isinstance(message, PreVote) and not self._committed.number  # the response tells it of its removal
        return isinstance(message, _OF_LEARNERS) or (isinstance(message, PreVoteReply) and not message.removed)

    def is_removed_by(self, peer: str, code: str) -> bool:
        """Return whether the peer's refusal of our handshake means that this node was removed."""
        name, node_id = self.own.name, self.own.node_id
        if peer not in self.voters:
            return False
        if self.own.member_at == _NOWHERE:  # a first member that has never learnt that its id was recorded
            return code == "not_a_member" and name in self._configured and self._members.is_voter(name)
        # A node whose joining is not committed may have lost that entry, and join again.
        return code == "removed_from_cluster" and (self._committed.holds(name, node_id) or self._members.is_voter(name))

    # --- what they have reported --------------------------------------------------------------------------------------

    def note(self, identity: Identity) -> bool:
        """Remember the identity of a node that was accepted. Return True if it is new."""
        news = self._seen.get(identity.name) != identity
        self._seen[identity.name] = identity
        unknown = [name for name in self._seen if self._members.get(name) is None]
        if len(unknown) > UNKNOWN_MAX:
            del self._seen[unknown[0]]
        self._find_voters()
        return news

    def remembers(self, name: str) -> bool:
        """Return whether a node of this name was accepted, and has not made room for newer ones."""
        return name in self._seen

    @property
    def seen(self) -> dict[str, Member]:
        """The addresses and node ids that nodes have reported, with those of this node."""
        return {
            seen.name: Member(seen.name, seen.peer_address, seen.client_address, seen.node_id, False)
            for seen in (*self._seen.values(), self.own)
        }

    def _reported(self, name: str, node_id: str) -> Identity | None:
        seen = self.own if name == self.own.name else self._seen.get(name)
        return seen if seen is not None and node_id in ("", seen.node_id) else None

    def keys_of(self, members: Configuration) -> dict[str, bytes]:
        """Return the public keys that these members have shown, by name."""
        reported = (self._reported(member.name, member.node_id) for member in members.members if member.node_id)
        return {seen.name: seen.key for seen in reported if seen is not None and len(seen.key) == proofs.KEY_BYTES}

    def version_of(self, name: str, node_id: str) -> int:
        """Return the version that a node understands; 0 if it was not heard yet. An empty id means any node
        of that name."""
        seen = self._reported(name, node_id)
        return 0 if seen is None else seen.version

    @property
    def common_version(self) -> int:
        """The version that all members understand; 0 until each of them was heard."""
        return min((self.version_of(member.name, member.node_id) for member in self._members.members), default=0)

    def addresses(self) -> dict[str, str]:
        """Return the address of every other node: the one that it reported last, otherwise the one in the
        configuration."""
        addresses = {member.name: member.peer_address for member in self._members.members}
        addresses.update((name, seen.peer_address) for name, seen in self._seen.items() if seen.peer_address)
        addresses.pop(self.own.name, None)
        return addresses

    def other_addresses(self) -> dict[str, list[str]]:
        """Return other addresses to try for each node: from the configuration, and from this node's settings.

        With them, nodes find each other after all of them have moved. A node that responds there must still
        prove who it is.
        """
        others: dict[str, list[str]] = {}
        for name, address in self.addresses().items():
            member = self._members.get(name)
            known = (member.peer_address if member is not None else "", self._configured.get(name, ""))
            others[name] = [other for other in dict.fromkeys(known) if other not in ("", address)]
        return others
