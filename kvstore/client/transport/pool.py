"""The connections of a client to the nodes of a cluster, and which of the nodes leads.

A *link* is what the client knows about one address, and the connection to it if there is one. A call that finds no
connected node waits in the pool until a node is connected.

Rules

- Links open when a call needs a node: the leader's if the leader is known, otherwise all at once. So after a failover
  the connections are there already.
- The client learns who leads from the handshake (`Welcome`), from `not_leader` responses and from statuses. A node that
  says that it leads itself, or a status of a newer term, counts more than what one node says about another. The latter
  never replaces a leader whose link works.
- Waiting calls send nothing. Small status requests look for the leader instead. So an outage does not load the cluster
  with copies of requests. When a link is ready, all waiting calls wake up.
- Watches and local reads go to one node, the *replica*. It is the leader only if no other node is connected, or if the
  last replica has just failed.
- A link that failed is not tried again before a wait. A node of another cluster or of another protocol version is not
  used. If that is so for all nodes, or if a node refuses the access key, waiting calls fail at once. Later calls try
  again, because somebody may have started the right cluster, upgraded the node, or created the key.
- Without a `cluster_id`, the client uses the first cluster that responds. Another cluster, such as a restored one,
  takes its place if it responds at a given endpoint that the first cluster also used, while no node of the first is
  connected. So a foreign node among the endpoints is never used, and the client does not change to and fro while a
  cluster is restored node by node. An address that was only learned does not count: when a node has moved, its old
  address may go to any other cluster.
- With a `cluster_file`, a cluster must also be the remembered one, or name it as an ancestor in its status.
- The client learns the nodes of the cluster, and forgets them when they leave it. It never forgets the given endpoints.
- If the leader's address does not respond within `RELAY_AFTER_S`, requests for the leader go to another node. That node
  is then a *relay*: it passes them on. The client tries the direct way again every `DIRECT_EVERY_S`. Only a node whose
  newest status says that it `relays` is a relay. When the client has lost its leader, it first asks again.
- An address that no member advertises may be that of a load balancer, which leads to another node at each connection.
  If the node behind it knows no leader for `REDIAL_AFTER_S`, and calls need one, the client connects again.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import NamedTuple, Protocol

from kvstore.client.transport.cluster_file import ClusterFile
from kvstore.client.transport.connection import Channel, Connector
from kvstore.client.transport.url import ENDPOINTS_MAX, Credentials
from kvstore.protocol import codec
from kvstore.protocol.addresses import split_address
from kvstore.protocol.codec import (
    ClientFrame,
    Failure,
    Hello,
    ServerFrame,
    StatusAnswer,
    StatusRequest,
    Welcome,
)
from kvstore.protocol.errors import HANDSHAKE_CODES, KvError, error_for
from kvstore.protocol.model import NodeStatus
from kvstore.system.timing.backoff import backoff_s
from kvstore.system.timing.countdown import Countdown
from kvstore.system.tls.certificates import POLL_S

# A node responds to the handshake at once. A process that accepts the connection and stays silent is stopped, or not a
# node.
HANDSHAKE_TIMEOUT_S = 1.0
# Waits before reconnecting. The first is short, because restarts and elections are. The last makes a dead node cost
# almost nothing.
LINK_BACKOFF_MIN_S, LINK_BACKOFF_MAX_S = 0.02, 0.5
# Waits between two searches for the leader. An election takes half a second and more, so ten searches a second find the
# new leader soon enough. A thousand clients that search cost a node a few per cent of a core.
PROBE_MIN_S, PROBE_MAX_S = 0.02, 0.1
# Longer than a connection over a continent takes, with TLS. Shorter than a person notices.
RELAY_AFTER_S = 0.3
# Longer than most elections. A healthy node knows the new leader by then.
REDIAL_AFTER_S = 1.5
# Through a relay, a request takes one more round trip. So there is no hurry to leave it.
DIRECT_EVERY_S = 5.0
# After a replica has failed, the leader may take its place for this long. Perhaps no other node can serve.
LEADER_AS_REPLICA_S = 5.0


class Route(IntEnum):
    """The nodes that may serve a request."""

    LEADER = 0  # only the leader can do it
    ANY = 1  # any node can; the leader needs no other node for it
    REPLICA = 2  # any node can, but better not the leader, which has the most to do


class Reason(NamedTuple):
    """Why a request is not done yet. `code` is the reason that a node gave, or empty."""

    code: str
    text: str


class Waiter(Protocol):
    """A call, or a watch, that waits for a connected node."""

    def wake(self) -> None:
        """A node may be connected now."""

    def refuse(self, error: KvError) -> None:
        """No node can be used."""


class LinkState(IntEnum):
    IDLE = 0
    OPENING = 1
    READY = 2


class Link:
    """One address of a node. It is idle, opening or ready. The link receives the responses to its own handshake and
    probes."""

    __slots__ = (
        "_failures",
        "_handshaking",
        "_is_refused",
        "_opening_since",
        "_pool",
        "_renewing",
        "_welcome",
        "address",
        "channel",
        "deposed",
        "given",
        "last_error",
        "name",
        "probing",
        "refusal",
        "relays",
        "retry_at",
        "state",
        "useless_since",
        "was_ours",
        "why_no_leader",
    )

    def __init__(self, pool: Pool, address: str, given: bool) -> None:
        self._pool = pool
        self._failures = 0
        self._handshaking = Countdown(pool.loop.call_later)
        self._renewing = Countdown(pool.loop.call_later)
        self._is_refused = False  # the handshake that is ending was refused
        self._opening_since = 0.0
        self._welcome: Welcome | None = None  # while the handshake waits for the ancestors of the cluster
        self.address = address
        self.given = given
        self.name = ""
        self.state = LinkState.IDLE
        self.channel: Channel | None = None
        self.deposed = False
        self.retry_at = 0.0
        self.refusal: KvError | None = None
        self.last_error = ""
        self.why_no_leader: Reason | None = None
        """Why this node knows no leader that can write, by its newest status. A failed disk is also a reason. None if
        it knows one, or has sent no status yet."""
        self.probing = False
        self.relays = False
        """True if there is a connection, and this node can pass requests on to the leader."""
        self.useless_since = math.inf
        """Since when this node says that it can do nothing with requests for the leader."""
        self.was_ours = False
        """True if a node of our cluster has responded at this address, or has named it as the address of a member."""

    @property
    def why_not_ready(self) -> str:
        """Why there is no connection, for a message to people. May be empty."""
        if self.state is LinkState.OPENING and not self._handshaking.runs:
            return f"still connecting to {self.address}{f' ({self.last_error})' if self.last_error else ''}"
        return self.last_error

    def opens_soon(self, now: float) -> bool:
        """Return whether to wait for this link for a moment, instead of using a relay."""
        return self.state is LinkState.OPENING and not self._failures and now - self._opening_since < RELAY_AFTER_S

    def open(self, now: float) -> bool:
        """Begin to open the connection, unless the link has to wait. Returns True if the connection is opening or
        ready."""
        if self.state is not LinkState.IDLE:
            return True
        if now < self.retry_at:
            return False
        key = self._pool.credentials
        if key is not None and not key.may_travel_to(self.address):
            why = "the secret of the access key would travel there unencrypted: add ?ca=ca.pem to the URL, or "
            self._refused("tls_required", f"{why}?insecure=yes if nobody else can read this network")
            self._end(self.last_error)
            return False
        self.state = LinkState.OPENING
        self._opening_since = now
        self._pool.connector.connect(self.address, self)
        return True

    def close(self, reason: str) -> None:
        if self.channel is not None:
            self.channel.close(reason)

    # --- connection events --------------------------------------------------------------------------------------------

    def on_open(self, channel: Channel) -> None:
        self.channel = channel
        if self._pool.closed:
            channel.close("closed by this client")
            return
        self._handshaking.start(HANDSHAKE_TIMEOUT_S, self.close, "the node accepted the connection and did not respond")
        key = self._pool.credentials
        if key is not None and key.file is not None:
            self._renewing.start(POLL_S, self._follow, key, key.newest_secret)
        channel.send(self._pool.hello(), self)

    def _follow(self, key: Credentials, shown: str) -> None:
        """Connect again when the file has a new secret. So no request fails when the old one expires."""
        if key.newest_secret == shown:
            self._renewing.start(POLL_S, self._follow, key, shown)
        else:
            self.close("the access key has a new secret")

    def on_failed(self, reason: str, code: str = "") -> None:
        if code:
            self._refused(code, reason)
            reason = f"cannot connect to {self.address}: {reason}"
        self._end(reason)

    def on_silent(self) -> None:
        self._pool.link_silent(self)

    def on_closed(self, reason: str, code: str) -> None:
        if self.state is LinkState.OPENING:
            self._refused(code, reason)
        self._end(f"connection to {self.address} ended: {reason}{f' [{code}]' if code else ''}")

    def _end(self, reason: str) -> None:
        self._handshaking.stop()
        self._renewing.stop()
        was_ready = self.state is LinkState.READY
        self.channel = self._welcome = None
        self.why_no_leader = None
        self.probing = self.relays = False
        self.useless_since = math.inf
        self.state = LinkState.IDLE
        if self._is_refused:
            self._is_refused = False
        else:
            self.refusal = None
            self.last_error = reason
        chance = self._pool.chance.random()
        pause_s = backoff_s(self._failures, LINK_BACKOFF_MIN_S, LINK_BACKOFF_MAX_S, chance, min_fraction=0.5)
        self.retry_at = self._pool.loop.time() + pause_s
        self._failures += 1
        self._pool.link_ended(self, was_ready)

    # --- responses to Hello and StatusRequest -------------------------------------------------------------------------

    def on_frame(self, frame: ServerFrame) -> None:
        if type(frame) is Welcome:
            file = self._pool.cluster_file
            if file is not None and self.channel is not None and file.objection(frame.cluster_id):
                self._welcome = frame
                self.channel.send(StatusRequest(self._pool.next_id()), self)
            else:
                self._welcomed(frame, ())
        elif type(frame) is StatusAnswer and self._welcome is not None:
            self._welcomed(self._welcome, frame.status.ancestors)
        elif type(frame) is StatusAnswer:
            self.probing = False
            self._failures = 0
            self._pool.learn(self, frame.status)
        elif type(frame) is Failure:
            self.probing = False
            if self.state is LinkState.OPENING:
                self._refused(frame.code, frame.message)
                self.close(f"{frame.message} [{frame.code}]")
        else:
            self.close(f"the node sent an unexpected response, {type(frame).__name__}")

    def on_lost(self) -> None:
        """Nothing to do: `on_closed` reports the end of the connection."""

    def _refused(self, code: str, message: str) -> None:
        """The node has refused the handshake. Remember it if the next handshake would also be refused."""
        if code in HANDSHAKE_CODES:
            self._is_refused = True
            self.refusal = error_for(code, f"{self.address}: {message}")
            self.last_error = str(self.refusal)

    def _welcomed(self, welcome: Welcome, ancestors: tuple[str, ...]) -> None:
        self._handshaking.stop()
        self._welcome = None
        if objection := self._pool.admit(welcome.cluster_id, ancestors, self.given and self.was_ours):
            self._refused("wrong_cluster", objection)
            self.close("the node belongs to another cluster")
            return
        self.was_ours = True
        self.refusal = None
        self.last_error = ""
        self.name = welcome.name
        self.state = LinkState.READY
        self._pool.link_ready(self, welcome)


class Pool:
    """All links of a client on one event loop."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        connector: Connector,
        endpoints: Sequence[str],
        cluster_id: str,
        cluster_file: ClusterFile | None,
        credentials: Credentials | None,
        chance: random.Random,
        next_id: Callable[[], int],
        joined: Callable[[str, bool], None],
    ) -> None:
        """`cluster_id` is the only cluster to use, or empty. `credentials` are the client's access key. `joined(id,
        is_another)` is called when a cluster is found, and again when another one has taken its place."""
        self.loop = loop
        self.connector = connector
        self.wanted_cluster_id = cluster_id
        self.cluster_id = cluster_id
        self.cluster_file = cluster_file
        self.credentials = credentials
        self.chance = chance
        self.next_id = next_id
        self.closed = False
        self._joined = joined
        self._links = {address: Link(self, address, True) for address in endpoints}
        self._leader: Link | None = None
        self._leader_term = 0
        self._replica: Link | None = None
        self._spares_leader_from = 0.0
        self._relay: Link | None = None
        self._direct_from = 0.0  # when to try the direct way again, while a relay is used
        self._advertised: set[str] = set()  # the addresses of the members, as they know them
        self._turn = chance.randrange(1 << 16)
        self._waiters: dict[Waiter, None] = {}
        self._probing = Countdown(loop.call_later)
        self._probe_wait_s = PROBE_MIN_S

    # --- for calls ----------------------------------------------------------------------------------------------------

    def choose(self, route: Route) -> Link | None:
        """Return a ready link for a request. It may be a relay if the request is for the leader (see `leads`). If there
        is none, begin to look for one and return None. The caller then waits."""
        leader = self._leader
        if route is not Route.REPLICA:
            if leader is not None and leader.state is LinkState.READY:
                return leader
            relay = self._find_relay()
            if relay is not None:
                self._try_direct_way()
                return relay
        if route is Route.REPLICA:
            if self._replica is None or self._replica.state is not LinkState.READY:
                self._replica = self._any_ready()
            if self._replica is not None:
                if self._replica is leader and self.loop.time() >= self._spares_leader_from:
                    self._replica = self._any_follower() or leader
                return self._replica
        elif route is Route.ANY:
            link = self._any_ready()
            if link is not None:
                self.seek()
                return link
        self.seek()
        return None

    def at(self, address: str) -> Link | None:
        """Return the link to one address if it is ready, or a relay if the address of a member cannot be reached.
        Otherwise begin to open the link and return None. The caller then waits."""
        link = self._links.get(address)
        if link is None:
            split_address(address)
            link = self._links[address] = Link(self, address, False)
        if link.state is LinkState.READY:
            return link
        now = self.loop.time()
        link.open(now)
        return self._any_relay() if link.was_ours and not link.opens_soon(now) else None

    def avoiding(self, failed: tuple[Link, ...]) -> Link | None:
        """Return a ready link, which is one of `failed` only if there is no other. Start opening all links."""
        for link in tuple(self._links.values()):
            link.open(self.loop.time())
        others = [link for link in self._links.values() if link.state is LinkState.READY and link not in failed]
        return self._next_of(others) or self._any_ready()

    def has_only(self, links: tuple[Link, ...]) -> bool:
        return all(link in links for link in self._links.values())

    def leads(self, link: Link) -> bool:
        """Return whether requests for the leader go to this link directly."""
        return link is self._leader

    def add_waiter(self, call: Waiter) -> None:
        self._waiters[call] = None
        if not self._probing.runs:
            self._probe_wait_s = PROBE_MIN_S
            self._arm_probe()
        self._refuse_if_hopeless()

    def remove_waiter(self, call: Waiter) -> None:
        self._waiters.pop(call, None)

    def failed(self, link: Link | None, code: str, hint: str) -> None:
        """Note that a node could not take a request."""
        if link is None:
            return
        if link is self._replica:
            self._replica = None  # another node may be newer, or less busy
            self._spares_leader_from = self.loop.time() + LEADER_AS_REPLICA_S
        if link is self._leader and code in ("not_leader", "no_leader", "shutting_down", "storage_failed"):
            self._leader = None
            self._leader_lost()  # the hint may be wrong or missing
        elif link is self._relay and code != "overloaded":
            self._leader_lost()
        elif code == "no_leader":
            self._probe(link)
        self._leave_if_useless(link)
        if hint and hint != link.address:
            self._hearsay(hint)

    @property
    def leader_ready(self) -> bool:
        """True if a request for the leader can be sent now."""
        return (self._leader is not None and self._leader.state is LinkState.READY) or self._find_relay() is not None

    @property
    def last_error(self) -> str:
        """Why the other links are not ready, for a message to people."""
        return "; ".join(filter(None, (link.why_not_ready for link in self._links.values())))

    def why_waiting(self, route: Route) -> Reason:
        """Return why no node can be used. Waiting calls send nothing, so they have no responses that could tell. If a
        call needs the leader, the statuses of the nodes say why there is none. A failed disk comes first, because
        somebody can repair it."""
        if route is not Route.LEADER or self._leader is not None:
            return Reason("", self.last_error)
        told = [link.why_no_leader for link in self._links.values() if link.why_no_leader is not None]
        told.sort(key=lambda reason: reason.code != "storage_failed")
        code = told[0].code if told else ""
        return Reason(code, "; ".join(filter(None, (*(reason.text for reason in told), self.last_error))))

    def seek(self) -> None:
        """Begin to open the leader's link, or all links if the leader is not known."""
        now = self.loop.time()
        if self._leader is not None and self._leader.open(now):
            return
        for link in tuple(self._links.values()):
            link.open(now)

    async def close(self) -> None:
        self.closed = True
        self._probing.stop()
        self._waiters.clear()
        await self.connector.close()

    # --- for links ----------------------------------------------------------------------------------------------------

    def hello(self) -> ClientFrame:
        """Return the first frame for a connection."""
        key = self.credentials
        if key is None:
            return Hello(self.next_id(), codec.PROTOCOL_VERSION, self.wanted_cluster_id)
        return Hello(self.next_id(), codec.PROTOCOL_VERSION, self.wanted_cluster_id, key.name, key.newest_secret)

    def admit(self, cluster_id: str, ancestors: tuple[str, ...], may_replace: bool) -> str:
        """Return why a node of this cluster must not be used. Empty if it may. `may_replace`: the node responded at a
        given endpoint that the current cluster also used, so its cluster may take the place of the current one."""
        file = self.cluster_file
        if file is not None and (objection := file.objection(cluster_id, ancestors)):
            return objection
        is_another = self.cluster_id not in ("", cluster_id)
        if is_another:
            if self.wanted_cluster_id or not may_replace or self._any_ready() is not None:
                return f"this node belongs to cluster {cluster_id}, not to {self.cluster_id}"
            self._leader, self._leader_term = None, 0  # the new cluster has terms of its own
        if file is not None:
            file.remember(cluster_id)
        if cluster_id != self.cluster_id:
            self.cluster_id = cluster_id
            self._joined(cluster_id, is_another)
        return ""

    def link_ready(self, link: Link, welcome: Welcome) -> None:
        if welcome.leader_client_address:
            self._hearsay(welcome.leader_client_address)
        self._probe(link)  # the status names the other members, and the leader with its term
        self._wake()

    def link_ended(self, link: Link, was_ready: bool) -> None:
        if link is self._leader:
            self._leader = None
            if was_ready:
                self._forget_relays()
        if link is self._replica:
            self._replica = None
        if self.closed:
            return
        self._probe_all()  # the node may have left the cluster, and new ones may have joined
        if self._waiters:
            self.seek()
            self._refuse_if_hopeless()

    def link_silent(self, link: Link) -> None:
        """A node owes responses and is silent. If it led, the others may follow a new leader by now. So ask them all,
        including those that were not connected yet."""
        self._leave_if_silent(link)
        now = self.loop.time()
        for other in tuple(self._links.values()):
            other.open(now)
        self._probe_all()

    def learn(self, link: Link, status: NodeStatus) -> None:
        link.why_no_leader = _why_no_leader(link.address, status)
        link.relays = status.relays
        is_useful = status.relays or status.role == "leader"
        link.useless_since = math.inf if is_useful else min(link.useless_since, self.loop.time())
        self._learn_members(link, status)
        self._offer_relay()

    # --- inside -------------------------------------------------------------------------------------------------------

    def _learn_members(self, link: Link, status: NodeStatus) -> None:
        """Learn from a status who the members are, and which of them leads."""
        members = {member.client_address for member in status.members if member.client_address}
        for address in members:
            if address not in self._links and len(self._links) < ENDPOINTS_MAX:
                self._links[address] = Link(self, address, False)
            if address in self._links:
                self._links[address].was_ours = True
        if status.term < self._leader_term:
            return  # the status is old: a node that lost its disk may know only the first members
        if members:
            self._advertised = members
            for address, other in tuple(self._links.items()):
                if not other.given and address not in members and other.state is LinkState.IDLE:
                    del self._links[address]
        leads = link if status.role == "leader" else self._links.get(status.leader_client_address)
        if leads is not None and leads.state is LinkState.READY and leads.name != status.leader:
            leads = None  # from here, the leader's address leads to another node, as through a tunnel
        if leads is None or leads is self._leader:
            self._leader_term = status.term if leads is not None else self._leader_term
            return
        if status.term > self._leader_term or leads is link or not self._leader_works():
            deposed = self._leader if status.term > self._leader_term else None
            self._leader_term = status.term
            self._follow(leads)
            if deposed is not None and deposed is not self._leader:
                deposed.deposed = True
                self._leave_if_silent(deposed)

    def _leader_works(self) -> bool:
        return self._leader is not None and self._leader.state is not LinkState.IDLE

    def _leave_if_silent(self, link: Link) -> None:
        """Close the link to a silent node that leads no more. Its calls then go to the new leader, and need not wait
        for the time after which a silent node is given up."""
        if link.deposed and link.channel is not None and link.channel.silent:
            link.close("the node is silent, and another one leads")

    def _leave_if_useless(self, link: Link) -> None:
        may_lead_elsewhere = len(self._advertised) > 1 and link.address not in self._advertised
        if may_lead_elsewhere and self.loop.time() - link.useless_since > REDIAL_AFTER_S:
            link.close("this address may also lead to another node, which knows the leader")

    def _hearsay(self, address: str) -> None:
        """A node says that another one, at `address`, leads."""
        if self._leader_works():
            return
        link = self._links.get(address)
        if link is None:
            if len(self._links) >= ENDPOINTS_MAX:
                return
            link = self._links[address] = Link(self, address, False)
        self._follow(link)

    def _follow(self, link: Link) -> None:
        # Followers name a dead leader until their election timeout ends. So do not follow a link that has to wait
        # before its next attempt.
        if not link.open(self.loop.time()):
            return
        self._leader = link
        link.deposed = False
        if link.state is LinkState.READY:
            self._wake()

    def _leader_lost(self) -> None:
        """Ask all connected nodes who leads now, and which of them are relays."""
        self._forget_relays()
        self._probe_all()

    def _forget_relays(self) -> None:
        self._relay = None
        for link in self._links.values():
            link.relays = False

    def _find_relay(self) -> Link | None:
        """Return a node that passes requests on to the leader. None if there is none, or if the leader's own link opens
        soon."""
        if self._leader is not None and self._leader.opens_soon(self.loop.time()):
            return None
        if self._relay is None or not self._relay.relays:
            self._relay = self._any_relay()
        return self._relay

    def _any_relay(self) -> Link | None:
        return self._next_of([link for link in self._links.values() if link.relays])

    def _offer_relay(self) -> None:
        if self._waiters and self._find_relay() is not None:
            self._wake()

    def _try_direct_way(self) -> None:
        """Now and then, ask the relay who leads. The client then tries to connect to that node."""
        now = self.loop.time()
        if now >= self._direct_from:
            self._direct_from = now + DIRECT_EVERY_S
            self._probe_all()

    def _any_ready(self) -> Link | None:
        return self._next_of([link for link in self._links.values() if link.state is LinkState.READY])

    def _any_follower(self) -> Link | None:
        """Return a ready link other than the leader's. Begin to open those to the given endpoints, for next time."""
        others, now = [link for link in self._links.values() if link is not self._leader], self.loop.time()
        for link in others:
            if link.given:
                link.open(now)
        return self._next_of([link for link in others if link.state is LinkState.READY])

    def _next_of(self, links: list[Link]) -> Link | None:
        if not links:
            return None
        self._turn += 1
        return links[self._turn % len(links)]

    def _wake(self) -> None:
        if not self._waiters:
            return
        waiters, self._waiters = self._waiters, {}
        for call in waiters:
            call.wake()

    def _refuse_if_hopeless(self) -> None:
        refusals = [link.refusal for link in self._links.values() if link.state is LinkState.IDLE]
        # A node asks the leader before it refuses an access key, and revocations are replicated. So the others would
        # say the same.
        error = next((one for one in refusals if one and one.code in ("unauthenticated", "certificate_revoked")), None)
        if error is not None and self._any_ready() is not None:
            error = None
        if error is None and len(refusals) == len(self._links) and all(refusals):
            error = refusals[0]
        if error is None or not self._waiters:
            return
        waiters, self._waiters = self._waiters, {}
        for call in waiters:
            call.refuse(error)

    def _arm_probe(self) -> None:
        wait_s = self._probe_wait_s * (0.5 + 0.5 * self.chance.random())
        self._probing.start(wait_s, self._look)

    def _look(self) -> None:
        """While calls wait: ask every connected node who leads, and try to connect to the others."""
        if not self._waiters or self.closed:
            return
        self._probe_wait_s = min(PROBE_MAX_S, self._probe_wait_s * 1.5)
        now = self.loop.time()
        for link in tuple(self._links.values()):
            link.open(now)
            self._leave_if_useless(link)
        self._probe_all()
        self._offer_relay()  # perhaps the leader's link did not open as soon as hoped
        self._arm_probe()

    def _probe_all(self) -> None:
        for link in tuple(self._links.values()):
            if link.state is LinkState.READY:
                self._probe(link)

    def _probe(self, link: Link) -> None:
        if link.channel is not None and not link.probing:
            link.probing = True
            link.channel.send(StatusRequest(self.next_id()), link)


def _why_no_leader(address: str, status: NodeStatus) -> Reason | None:
    if status.storage_error:
        return Reason("storage_failed", f"{address}: {status.storage_error} [storage_failed]")
    if status.role != "leader" and not status.leader:
        return Reason(
            "no_leader",
            f"{address}: {status.name} knows no leader; check that a majority of the nodes runs [no_leader]",
        )
    return None
