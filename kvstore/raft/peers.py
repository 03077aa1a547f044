"""The configuration that a node acts on, and its connections to the other nodes.

`membership/roster.py` has the rules for who may connect. This module keeps the roster in step with the log and the
state, and applies those rules to each handshake.
"""

from __future__ import annotations

from collections.abc import Callable

from kvstore.protocol.errors import KvError, StartupError
from kvstore.raft.elections import Elections
from kvstore.raft.membership import proofs
from kvstore.raft.membership.roster import Roster, own_identity
from kvstore.raft.model.config import RaftConfig
from kvstore.raft.model.consensus import Consensus
from kvstore.raft.model.members import Configuration, committed_configuration, newest_configuration
from kvstore.raft.storage import NodeStorage
from kvstore.raft.wire.transport import Identity, MessageHandler, Transport
from kvstore.system.env import Environment, Log


class Peers:
    """One node's view of the cluster. `key` is None if the node accepts no peers.

    `on_failure(error)` must take the node out of consensus. `on_rollback(reason)` is called if a peer proves that this
    node's disk was rolled back.
    """

    def __init__(
        self,
        node: Consensus,
        config: RaftConfig,
        env: Environment,
        storage: NodeStorage,
        key: proofs.NodeKey | None,
        elections: Elections,
        log: Log,
        *,
        handler: MessageHandler,
        wake: Callable[[], None],
        on_failure: Callable[[KvError], None],
        on_rollback: Callable[[str], None],
    ) -> None:
        self._node = node
        self._config = config
        self._clock = env.clock
        self._wal = storage.wal
        self._machine = storage.machine
        self._key = key
        self._elections = elections
        self._wake = wake
        self._on_failure = on_failure
        self._on_rollback = on_rollback
        self._last_rejected: Identity | None = None  # a joining node is rejected until it has been added
        self.members = Configuration()
        self.has_new_identities = False  # reported identities may be missing from the configuration
        identity = own_identity(config, storage.wal.node_id, key.public if key else b"")
        self.roster = Roster(identity, config.members)
        self.transport = Transport(env, identity, config.listen_address, self, handler, log)
        self.transport.identity_for = self._identity_for
        self.transport.on_refused = self._on_refused

    # --- the configuration --------------------------------------------------------------------------------------------

    def refresh_members(self) -> Configuration:
        """Adopt the newest configuration in the log or the state, and return it."""
        self.has_new_identities = True
        self.members = self.refresh_roster()
        return self.members

    def refresh_roster(self) -> Configuration:
        """Update the roster's configurations, and return the current one as this node may act on it."""
        machine = self._machine
        applied_at = machine.applied_term, machine.applied_index
        sources = self._wal.member_entries, machine.members, applied_at, self._config.members
        members, members_at = newest_configuration(*sources)
        self.roster.set_members(members, members_at, *committed_configuration(*sources))
        self.transport.identity = self.roster.own
        return self.roster.own_view(members)

    def is_in_newest_configuration(self, peer: str) -> bool:
        """Return whether the log lists the peer, which `members` may not reflect yet."""
        members, _ = newest_configuration(self._wal.member_entries, b"", (0, 0), self.members.members)
        return members.get(peer) is not None

    def certify(self, new_config: Configuration) -> Configuration:
        """Return the configuration with the members' keys, and with proofs of admission for new voters."""
        if self._key is None:  # embedded store
            return self.members if new_config.members == self.members.members else new_config
        return proofs.certify(
            self.members, new_config, self.roster.reported_keys(new_config), self.roster.own, self._key
        )

    def on_removed(self) -> None:
        self._on_failure(StartupError("this node was removed from the cluster", code="removed_from_cluster"))

    # --- connections --------------------------------------------------------------------------------------------------

    def update_connections(self) -> None:
        """Dial the roster's addresses, and disconnect the nodes that it no longer accepts."""
        if self._node.is_active:
            self.transport.set_peers(self.roster.addresses(), self.roster.fallback_addresses())

    def version_of(self, name: str, node_id: str) -> int:
        """Return the version that a node last advertised, or 0 if unknown."""
        rejected = self._last_rejected
        if rejected is not None and (rejected.name, rejected.node_id) == (name, node_id):
            return self.roster.version_of(name, node_id) or rejected.version
        return self.roster.version_of(name, node_id)

    def accept(self, identity: Identity) -> tuple[str, str] | None:
        if self.roster.proves_rollback(identity):
            reason = f"{self._config.name} was rolled back to a time before it made {identity.name} a voter"
            self._on_rollback(reason)
            return "log_conflict", reason
        rejection = self.roster.check_peer(identity)
        if rejection is not None:
            self._last_rejected = identity
        if rejection is None and self.roster.record(identity):
            self.has_new_identities = True
            self.update_connections()
            self._wake()
        return rejection

    def check_peer(self, identity: Identity) -> tuple[str, str] | None:
        rejection = self.roster.check_peer(identity)
        if rejection is None and self.members.get(identity.name) is None and not self.roster.has_seen(identity.name):
            return "member_unknown", "too many connections from non-members"
        return rejection

    def _identity_for(self, peer: str) -> Identity:
        return self._key.sign_identity(self.roster.own, peer) if self._key else self.roster.own

    def _on_refused(self, peer: str, code: str) -> None:
        if not self.members.is_voter(self._config.name):
            # A learner has no admission, so a rolled-back peer rejects it too. Wait until no voter accepts it.
            is_connected = any(map(self.transport.connected, self.members.voters))
            if is_connected or self._elections.sticks_to_leader(self._clock.monotonic()):
                return
        if self.roster.is_removed_by(peer, code):
            self.on_removed()
