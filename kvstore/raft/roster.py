"""The identities that other nodes reported in their handshakes, compared with the configuration. Pure.

**A known name with another node id.** The node has lost its disk. Its votes and acknowledgements are worthless until it
is removed and joins again, so this node refuses it.

**An unknown name.** The node is accepted. It may have joined after the end of our log, and our log learns of that only
if the node gets answers.

**A known name with another node id, but newer than our configuration.** The node is accepted: it joined again while
this node was away. It reports `member_at`, the place in the log at which it became a member, and that is after our
configuration's. To have that place, it must hold everything that was committed before, including the removal of its
predecessor. So its votes and acknowledgements are as good as any member's.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from kvstore.model import Member
from kvstore.raft.config import RaftConfig
from kvstore.raft.members import MEMBERS_MAX, Configuration
from kvstore.raft.wire.transport import Identity

# All members may have been replaced after the end of our log. The limit is needed because the cluster id is not a
# secret: without TLS, anybody who reaches this port can report any number of names, and this node dials them all.
UNKNOWN_MAX = MEMBERS_MAX


def own_identity(config: RaftConfig, node_id: str) -> Identity:
    """Return the identity that this node reports to others."""
    peer_address = config.peer_address or config.listen_address
    return Identity(
        config.cluster_id,
        config.name,
        node_id,
        peer_address,
        config.client_address,
        version=config.version,
        founders=config.founders,
    )


class Roster:
    """The nodes that have reported an identity since this node started: members, and the last `UNKNOWN_MAX` others."""

    __slots__ = ("_configured", "_member_at", "_members", "_members_at", "_versions", "own", "seen")

    def __init__(self, own: Identity, configured: Iterable[Member] = ()) -> None:
        """`configured`: the members in this node's settings. Only their addresses are used."""
        self.own = own
        self._configured = {member.name: member.peer_address for member in configured}
        self.seen: dict[str, Member] = {}
        self._member_at: dict[str, tuple[int, int]] = {}  # for each name in `seen`
        self._versions: dict[str, int] = {}  # for each name in `seen`
        self._members = Configuration()
        self._members_at = (0, 0)
        self.note(own)

    def set_members(self, members: Configuration, at: tuple[int, int]) -> None:
        """Replace the configuration in force. `at` is the place (term, index) in the log since which it is
        known to be."""
        self._members, self._members_at = members, at
        is_member = members.holds(self.own.name, self.own.node_id)
        self.own = msgspec.structs.replace(self.own, member_at=at if is_member else (0, 0))

    def judge(self, identity: Identity) -> tuple[str, str] | None:
        """Return None if this node may talk to us, otherwise (error code, message)."""
        member = self._members.get(identity.name)
        if (
            member is not None
            and member.node_id not in ("", identity.node_id)
            and identity.member_at <= self._members_at
        ):
            return (
                "node_identity_changed",
                f"member {identity.name} is known with node id {member.node_id}, not {identity.node_id}: its data "
                f"directory was lost or swapped. Remove it with `kvstore leave {identity.name}`, then join it again",
            )
        return None

    def note(self, identity: Identity) -> bool:
        """Remember the identity that a node reported. Return True if it is new."""
        said = Member(identity.name, identity.peer_address, identity.client_address, identity.node_id, False)
        news = self.seen.get(identity.name) != said
        self.seen[identity.name] = said
        self._member_at[identity.name] = identity.member_at
        self._versions[identity.name] = identity.version
        unknown = [name for name in self.seen if self._members.get(name) is None and name != self.own.name]
        if len(unknown) > UNKNOWN_MAX:
            for about in (self.seen, self._member_at, self._versions):
                del about[unknown[0]]
        return news

    def version_of(self, name: str, node_id: str) -> int:
        """Return the version that a node understands; 0 if it was not heard yet. An empty id means any node
        of that name."""
        seen = self.seen.get(name)
        return self._versions[name] if seen is not None and node_id in ("", seen.node_id) else 0

    @property
    def common_version(self) -> int:
        """The version that all members understand; 0 until each of them was heard."""
        return min((self.version_of(member.name, member.node_id) for member in self._members.members), default=0)

    def addresses(self) -> dict[str, str]:
        """Return the address of every other node: the one that it reported last, otherwise the one in the
        configuration."""
        addresses = {member.name: member.peer_address for member in self._members.members}
        for name, seen in self.seen.items():
            member = self._members.get(name)
            is_it = member is None or not member.node_id or member.node_id == seen.node_id
            if seen.peer_address and (is_it or self._member_at[name] > self._members_at):
                addresses[name] = seen.peer_address
        addresses.pop(self.own.name, None)
        return addresses

    def other_addresses(self) -> dict[str, list[str]]:
        """Return other addresses to try for each node: from the configuration, and from this node's settings.

        With them, nodes find each other after all of them have moved. A node that answers there must still
        prove who it is.
        """
        others: dict[str, list[str]] = {}
        for name, address in self.addresses().items():
            member = self._members.get(name)
            known = (member.peer_address if member is not None else "", self._configured.get(name, ""))
            others[name] = [other for other in dict.fromkeys(known) if other not in ("", address)]
        return others
