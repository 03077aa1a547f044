"""Compares the state digests that replicas compute at the same log index (see `server/scrub.py`)."""

from __future__ import annotations

from collections.abc import Collection

from kvstore.raft.wire.messages import StateDigest


class Digests:
    """The latest digest of each node. `diverged_peers` contains the peers that failed their last comparison."""

    def __init__(self) -> None:
        self.own: StateDigest | None = None
        self._peers: dict[str, StateDigest] = {}
        self.diverged_peers: set[str] = set()

    def add(self, peer: str | None, digest: StateDigest) -> list[str]:
        """Record a digest, our own if `peer` is None, and return the peers that have newly diverged."""
        if peer is None:
            self.own = digest
        else:
            self._peers[peer] = digest
        previously_diverged = set(self.diverged_peers)
        for name, peer_digest in self._peers.items():
            if self.own is not None and peer_digest.index == self.own.index:
                if peer_digest.digest == self.own.digest:
                    self.diverged_peers.discard(name)
                else:
                    self.diverged_peers.add(name)
        return sorted(self.diverged_peers - previously_diverged)

    def set_members(self, names: Collection[str]) -> None:
        self._peers = {name: digest for name, digest in self._peers.items() if name in names}
        self.diverged_peers.intersection_update(names)
