"""Compares the digests that the replicas compute at the same log entry (`server/scrub.py`). Pure."""

from __future__ import annotations

from collections.abc import Collection

from kvstore.raft.wire.messages import StateDigest


class Digests:
    """The latest digest of this node and of each peer. `differing` has the peers that disagreed the last time."""

    def __init__(self) -> None:
        self.own: StateDigest | None = None
        self._peers: dict[str, StateDigest] = {}
        self.differing: set[str] = set()

    def add(self, peer: str | None, digest: StateDigest) -> list[str]:
        """Record a peer's digest, or with None this node's. Return the peers that have begun to differ."""
        if peer is None:
            self.own = digest
        else:
            self._peers[peer] = digest
        before = set(self.differing)
        for name, theirs in self._peers.items():
            if self.own is not None and theirs.index == self.own.index:
                (self.differing.discard if theirs.digest == self.own.digest else self.differing.add)(name)
        return sorted(self.differing - before)

    def set_members(self, names: Collection[str]) -> None:
        """Forget the nodes that are no longer members."""
        self._peers = {name: digest for name, digest in self._peers.items() if name in names}
        self.differing.intersection_update(names)
