"""Cluster bootstrap: the initial members agree on an id that no other cluster has.

The id has two halves. The first is a hash of the initial members' names and the cluster token. The second is a hash of
their node ids, which are random and are lost with a disk. Empty disks can therefore never repeat an earlier id.

1. An initial member that is not bootstrapped connects only to others of that kind with the same settings.
2. When it has the node ids of all initial members, it computes the cluster id and proposes it to them.
3. When all of them have proposed the same id, the cluster is bootstrapped. This proves that none of them belonged to a
   cluster, because a bootstrapped node never proposes an id.
4. If a member misses that moment, the others dial it and list the initial node ids in their handshake (`founders`). If
   its own is listed, it takes their cluster id. Otherwise it has lost its disk, and waits for an operator.

Example: a, b and c form a cluster, and c restarts with an empty disk. It has a new node id, which a and b do not list.
So c neither gets into their cluster nor bootstraps a second one.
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

_HALF = 16  # hexadecimal digits
# Initial members are started by hand, one after the other. After this long, and then again and again, the log says who
# is missing.
_REMIND_S = 10.0


def _hash(*parts: str) -> str:
    digest = hashlib.sha256()
    for part in (part.encode(errors="surrogateescape") for part in parts):
        digest.update(len(part).to_bytes(4, "big") + part)
    return digest.hexdigest()[: 2 * _HALF]


def bootstrap_hash(names: Iterable[str], token: str) -> str:
    """Return a hash of the initial members' names and the cluster token.

    A cluster that was bootstrapped before ids had a random half has this hash as its whole id.
    """
    return _hash("kvstore cluster 1", token, *sorted(names))


def bootstrapped_id(settings_hash: str, node_ids: Iterable[str]) -> str:
    """Return the id of the cluster that is bootstrapped with this `bootstrap_hash` and these node ids."""
    return settings_hash[:_HALF] + _hash(settings_hash, *sorted(node_ids))[:_HALF]


def from_backup(settings_hash: str, backup_sha256: bytes) -> str:
    """Return the `bootstrap_hash` of restored initial members. They meet only if all have restored the same backup."""
    return settings_hash[:_HALF] + _hash(settings_hash, backup_sha256.hex())[:_HALF]


def was_bootstrapped_with(cluster_id: str, settings_hash: str) -> bool:
    """Return whether a cluster began with the names and the token of this `bootstrap_hash`."""
    return cluster_id[:_HALF] == settings_hash[:_HALF]


class Bootstrap:
    """One initial member's part in the bootstrap. It uses the port for nodes until consensus starts."""

    def __init__(
        self,
        env: Environment,
        log: Log,
        settings_hash: str,
        own: Member,
        members: Sequence[Member],
        listen_address: str,
    ) -> None:
        """`own` has the name and the node id of this initial member. The node id must be on the disk already."""
        self._log = log
        self._settings_hash = settings_hash
        self._own = own
        self._listen_address = listen_address
        self._others = {member.name: member.peer_address for member in members if member.name != own.name}
        self._node_ids = {own.name: own.node_id}
        self._told: dict[str, bytes] = {}  # initial member -> the id that it has named last
        self._objections: dict[str, str] = {}  # initial member -> why it cannot take part
        self._bootstrapped: asyncio.Future[tuple[str, ...]] = asyncio.get_running_loop().create_future()
        self._reminder = Countdown(env.scheduler.call_later)
        identity = Identity(NOT_BOOTSTRAPPED + settings_hash, own.name, own.node_id)
        self._transport = _BootstrapTransport(env, identity, listen_address, self, log)

    async def wait(self) -> tuple[str, ...]:
        """Return the node ids of all initial members when the cluster is bootstrapped. That may be never. Raises
        `StartupError` if the port for nodes cannot be used."""
        try:
            if self._listen_address:
                await self._transport.start()
            self._transport.set_peers(self._others)
            self._reminder.start(_REMIND_S, self._remind)
            self._decide()
            return await self._bootstrapped
        finally:
            self._reminder.stop()
            self._transport.stop()

    @property
    def why_waiting(self) -> str:
        """The reason why this node waits, with advice for a person."""
        if self._objections:
            return self._objections[min(self._objections)]
        missing = [name for name in self._others if not self._transport.connected(name)] or list(self._others)
        return (
            f"{self._own.name} has no cluster yet, and waits for {', '.join(sorted(missing))}: a new cluster begins "
            "only when all its first members run, and none of them has a cluster. If this node has lost its disk, see "
            '"Nodes have lost their disks" in docs/operate/operations.md'
        )

    def met_other(self, identity: Identity) -> None:
        """Learn from a node that has a cluster, or that would found another one."""
        name, own = identity.name, self._own.name
        if name not in self._others or self._bootstrapped.done():
            return
        founders = identity.founders
        if self._own.node_id in founders and identity.cluster_id == bootstrapped_id(self._settings_hash, founders):
            self._bootstrapped.set_result(founders)
            return
        if identity.cluster_id.startswith(NOT_BOOTSTRAPPED):
            objection = (
                f"{own} and {name} cannot begin a cluster together: give both the same names in --peers and the same "
                "cluster token. If one of them was restored, restore the same backup on both"
            )
        else:
            objection = (
                f"{name} belongs to cluster {identity.cluster_id}, and the data directory of {own} does not. So {own} "
                f"stays out. If it has lost its disk, stop it, run `kvstore leave {own}`, and then `kvstore join`. If "
                f"most nodes have lost their disks, keep the directory of {name}, and see `kvstore recover --help`"
            )
        if self._objections.get(name) != objection:
            self._objections[name] = objection
            self._log.error("no cluster", code="wrong_cluster", message=objection)

    # --- called by the transport --------------------------------------------------------------------------------------

    def accept(self, identity: Identity) -> tuple[str, str] | None:
        refusal = self.judge(identity)
        if refusal is None and self._node_ids.get(identity.name) != identity.node_id:
            self._node_ids[identity.name] = identity.node_id
            for name in self._others:
                self.peer_up(name)
        if refusal is None:
            self._objections.pop(identity.name, None)
        return refusal

    def judge(self, identity: Identity) -> tuple[str, str] | None:
        if identity.name in self._others:
            return None
        return "member_unknown", f"{identity.name} is not among the first members of this cluster"

    def peer_up(self, name: str) -> None:
        if proposed := self._proposed():
            self._transport.send(name, proposed)

    def peer_down(self, name: str) -> None:
        """Do nothing: what an initial member has said stays true."""

    def peer_drained(self, name: str) -> None:
        """Do nothing: a few bytes fill no queue."""

    def received(self, name: str, body: bytes) -> None:
        self._told[name] = body
        self._decide()

    # --- inside -------------------------------------------------------------------------------------------------------

    def _proposed(self) -> bytes:
        """Return the id that follows from the node ids. Empty until all initial members were heard."""
        is_complete = len(self._node_ids) > len(self._others)
        return bootstrapped_id(self._settings_hash, self._node_ids.values()).encode() if is_complete else b""

    def _decide(self) -> None:
        proposed = self._proposed()
        if (
            proposed
            and all(self._told.get(name) == proposed for name in self._others)
            and not self._bootstrapped.done()
        ):
            self._bootstrapped.set_result(tuple(sorted(self._node_ids.values())))

    def _remind(self) -> None:
        self._reminder.start(6 * _REMIND_S, self._remind)
        self._log.warning("no cluster yet", message=self.why_waiting)


class _BootstrapTransport(Transport):
    """Shows `Bootstrap` the nodes that it refuses because they have another cluster id."""

    def __init__(
        self, env: Environment, identity: Identity, listen_address: str, bootstrap: Bootstrap, log: Log
    ) -> None:
        super().__init__(env, identity, listen_address, bootstrap, log, frame_bytes_max=1024)  # for an id, or a refusal
        self._bootstrap = bootstrap

    def judge(self, connection: Connection, hello: Hello) -> tuple[str, str] | None:
        refusal = super().judge(connection, hello)
        if refusal is not None and refusal[0] in ("wrong_cluster", "unavailable"):
            self._bootstrap.met_other(hello.identity)
        return refusal
