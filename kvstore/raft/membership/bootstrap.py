"""Cluster bootstrap, in which the initial members agree on a unique cluster id.

The first half of the id is a hash of the initial members' names and the cluster token. The second half is a hash of
their node ids, which are random and stored only on disk, so wiped nodes can never recreate an earlier id.

1. A bootstrapping node connects only to other bootstrapping nodes with the same settings.
2. Once it knows the node ids of all initial members, it computes the cluster id and proposes it to them.
3. The cluster is bootstrapped when all of them have proposed the same id. This proves that none of them already
   belonged to a cluster, because a bootstrapped node never proposes an id.
4. If a member misses that step, the others dial it and list the initial node ids in their handshake (`founders`). If
   its own id is listed, it adopts their cluster id. Otherwise it has lost its disk, and waits for an operator.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Iterable, Sequence

from kvstore.protocol.model import Member
from kvstore.raft.wire.connection import NOT_BOOTSTRAPPED, Hello
from kvstore.raft.wire.transport import Connection, Identity, Transport
from kvstore.system.env import Environment, Log
from kvstore.system.timing.countdown import Countdown

_HALF_ID_LENGTH = 16  # hexadecimal digits
# The delay before the first warning about missing members, which leaves time to start the nodes by hand.
_REMINDER_DELAY_S = 10.0


def _hash(*parts: str) -> str:
    digest = hashlib.sha256()
    for part in (part.encode(errors="surrogateescape") for part in parts):
        digest.update(len(part).to_bytes(4, "big") + part)
    return digest.hexdigest()[: 2 * _HALF_ID_LENGTH]


def bootstrap_hash(names: Iterable[str], token: str) -> str:
    """Return a hash of the initial members' names and the cluster token.

    Clusters that predate the random half of the id use this hash as their entire id.
    """
    return _hash("kvstore cluster 1", token, *sorted(names))


def derive_cluster_id(settings_hash: str, node_ids: Iterable[str]) -> str:
    return settings_hash[:_HALF_ID_LENGTH] + _hash(settings_hash, *sorted(node_ids))[:_HALF_ID_LENGTH]


def restored_bootstrap_hash(settings_hash: str, backup_sha256: bytes) -> str:
    """Bind a `bootstrap_hash` to a backup, so that only nodes restored from that backup can form a cluster."""
    return settings_hash[:_HALF_ID_LENGTH] + _hash(settings_hash, backup_sha256.hex())[:_HALF_ID_LENGTH]


def was_bootstrapped_with(cluster_id: str, settings_hash: str) -> bool:
    """Return whether a cluster id was derived from the same member names and token as `settings_hash`."""
    return cluster_id[:_HALF_ID_LENGTH] == settings_hash[:_HALF_ID_LENGTH]


class Bootstrap:
    """Runs the bootstrap for one initial member, and occupies the peer port until consensus starts."""

    def __init__(
        self,
        env: Environment,
        log: Log,
        settings_hash: str,
        own: Member,
        members: Sequence[Member],
        listen_address: str,
    ) -> None:
        """Prepare to bootstrap as the member `own`, whose node id must already be durable."""
        self._log = log
        self._settings_hash = settings_hash
        self._own = own
        self._listen_address = listen_address
        self._peers = {member.name: member.peer_address for member in members if member.name != own.name}
        self._node_ids = {own.name: own.node_id}
        self._proposals: dict[str, bytes] = {}  # the cluster id that each peer last proposed
        self._conflicts: dict[str, str] = {}  # why we cannot bootstrap with each peer
        self._bootstrapped: asyncio.Future[tuple[str, ...]] = asyncio.get_running_loop().create_future()
        self._reminder = Countdown(env.scheduler.call_later)
        identity = Identity(NOT_BOOTSTRAPPED + settings_hash, own.name, own.node_id)
        self._transport = _BootstrapTransport(env, identity, listen_address, self, log)

    async def wait(self) -> tuple[str, ...]:
        """Wait, possibly forever, until the cluster is bootstrapped, and return the initial node ids.

        Raises `StartupError` if the peer port is unavailable.
        """
        try:
            if self._listen_address:
                await self._transport.start()
            self._transport.set_peers(self._peers)
            self._reminder.start(_REMINDER_DELAY_S, self._remind)
            self._check_agreement()
            return await self._bootstrapped
        finally:
            self._reminder.stop()
            self._transport.stop()

    @property
    def waiting_reason(self) -> str:
        if self._conflicts:
            return self._conflicts[min(self._conflicts)]
        missing = [name for name in self._peers if not self._transport.connected(name)] or list(self._peers)
        return (
            f"{self._own.name} has no cluster yet and is waiting for {', '.join(sorted(missing))}: a new cluster "
            "forms only when all its initial members are running and none already belongs to a cluster. If this "
            'node has lost its disk, see "Nodes have lost their disks" in `kvstore docs operate/operations`'
        )

    def on_cluster_mismatch(self, identity: Identity) -> None:
        """Handle a peer that is already bootstrapped, or is bootstrapping with different settings."""
        name = identity.name
        own_name = self._own.name
        if name not in self._peers or self._bootstrapped.done():
            return
        founders = identity.founders
        if self._own.node_id in founders and identity.cluster_id == derive_cluster_id(self._settings_hash, founders):
            self._bootstrapped.set_result(founders)
            return
        if identity.cluster_id.startswith(NOT_BOOTSTRAPPED):
            conflict = (
                f"{own_name} and {name} cannot form a cluster: give both the same names in --peers and the same "
                "cluster token. If one of them was restored, restore the same backup on both"
            )
        else:
            conflict = (
                f"{name} belongs to cluster {identity.cluster_id}, but the data directory of {own_name} does not, so "
                f"it cannot join. If it has lost its disk, stop it, run `kvstore leave {own_name}`, and then `kvstore "
                f"join`. If most nodes have lost their disks, keep the directory of {name}, and see `kvstore recover "
                "--help`"
            )
        if self._conflicts.get(name) != conflict:
            self._conflicts[name] = conflict
            self._log.error("cannot form a cluster", code="wrong_cluster", message=conflict)

    def accept(self, identity: Identity) -> tuple[str, str] | None:
        rejection = self.check_peer(identity)
        if rejection is None and self._node_ids.get(identity.name) != identity.node_id:
            self._node_ids[identity.name] = identity.node_id
            for name in self._peers:
                self.peer_up(name)
        if rejection is None:
            self._conflicts.pop(identity.name, None)
        return rejection

    def check_peer(self, identity: Identity) -> tuple[str, str] | None:
        if identity.name in self._peers:
            return None
        return "member_unknown", f"{identity.name} is not an initial member of this cluster"

    def peer_up(self, name: str) -> None:
        if proposal := self._own_proposal():
            self._transport.send(name, proposal)

    def peer_down(self, name: str) -> None:
        """Do nothing, because a peer's proposal remains valid after it disconnects."""

    def peer_drained(self, name: str) -> None:
        """Do nothing, because proposals are too small to fill the queue."""

    def received(self, name: str, body: bytes) -> None:
        self._proposals[name] = body
        self._check_agreement()

    def _own_proposal(self) -> bytes:
        """Return the cluster id to propose, or b"" until all initial node ids are known."""
        is_complete = len(self._node_ids) > len(self._peers)
        return derive_cluster_id(self._settings_hash, self._node_ids.values()).encode() if is_complete else b""

    def _check_agreement(self) -> None:
        proposal = self._own_proposal()
        if (
            proposal
            and all(self._proposals.get(name) == proposal for name in self._peers)
            and not self._bootstrapped.done()
        ):
            self._bootstrapped.set_result(tuple(sorted(self._node_ids.values())))

    def _remind(self) -> None:
        self._reminder.start(6 * _REMINDER_DELAY_S, self._remind)
        self._log.warning("waiting for the cluster to form", message=self.waiting_reason)


class _BootstrapTransport(Transport):
    def __init__(
        self, env: Environment, identity: Identity, listen_address: str, bootstrap: Bootstrap, log: Log
    ) -> None:
        frame_bytes_max = 1024  # fits an id or an error
        super().__init__(env, identity, listen_address, bootstrap, bootstrap, log, frame_bytes_max=frame_bytes_max)
        self._bootstrap = bootstrap

    def check_peer(self, connection: Connection, hello: Hello) -> tuple[str, str] | None:
        rejection = super().check_peer(connection, hello)
        if rejection is not None and rejection[0] in ("wrong_cluster", "unavailable"):
            self._bootstrap.on_cluster_mismatch(hello.identity)
        return rejection
