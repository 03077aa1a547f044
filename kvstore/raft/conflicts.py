"""Decides whether this node or its peer must stop when their logs contradict each other.

Raft rules this out, unless disks were rolled back or copied. `health/preflight.py` keeps a node that has stopped for
this reason from starting again.
"""

from __future__ import annotations

from collections.abc import Callable

from kvstore.raft.model.config import RaftConfig
from kvstore.raft.model.consensus import Consensus
from kvstore.raft.peers import Peers
from kvstore.system.env import Log, Scheduler

# The election timeouts in which a node must find another leader after one has contradicted it. This allows for a few
# split votes, and is short because the node serves local reads meanwhile.
CONFLICT_TIMEOUTS = 5


class Conflicts:
    """Handles the conflicts of one node. Once `reason` is set, the node's next iteration stops with `log_conflict`."""

    def __init__(
        self,
        node: Consensus,
        config: RaftConfig,
        scheduler: Scheduler,
        peers: Peers,
        wake: Callable[[], None],
        log: Log,
    ) -> None:
        self._node = node
        self._config = config
        self._scheduler = scheduler
        self._peers = peers
        self._wake = wake
        self._log = log
        self.reason = ""

    def on_contradicted(self, leader: str, reason: str) -> None:
        """Stop this node, unless the other voters elect a different leader.

        `leader` may have been rolled back to when it was the only voter, and have elected itself. That is impossible if
        this node is an initial member, which has always been a voter.
        """
        self.exclude(leader, reason)
        self._await_other_leader(leader, reason, 0 if self._config.founders else CONFLICT_TIMEOUTS)

    def _await_other_leader(self, excluded: str, reason: str, timeouts_left: int) -> None:
        """Stop this node once a connected majority has had no other leader for `timeouts_left` election timeouts."""

        def on_timeout() -> None:
            if self._node.is_active and self._node.leader in ("", excluded):
                connected = {self._config.name, *filter(self._peers.transport.connected, self._peers.members.voters)}
                remaining = timeouts_left - 1 if self._peers.members.has_quorum(connected) else CONFLICT_TIMEOUTS
                self._await_other_leader(excluded, reason, remaining)

        if timeouts_left:
            self._scheduler.call_later(self._config.election_max_ms / 1000, on_timeout)
        else:
            self.stop_node(reason)

    def exclude(self, peer: str, reason: str) -> None:
        advice = 'Before you stop either node, see "Logs conflict" in `kvstore docs operate/operations`'
        self._peers.roster.exclude(peer, f"the logs of {self._config.name} and {peer} conflict. {advice}")
        self._log.error("disconnecting a peer whose log conflicts", peer=peer, reason=reason, advice=advice)
        self._peers.update_connections()

    def stop_node(self, reason: str) -> None:
        self.reason = reason
        self._wake()
