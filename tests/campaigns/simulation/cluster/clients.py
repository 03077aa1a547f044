"""The simulated clients: workers that call the real `Client` over simulated connections."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING

from kvstore.client.client import Client
from kvstore.client.transport.connection import CONNECT_TIMEOUT_S, ConnectionEvents
from kvstore.client.transport.frames import SILENCE_S, ClientProtocol
from kvstore.protocol.errors import KvError

if TYPE_CHECKING:
    from tests.campaigns.simulation.cluster.world import World
    from tests.support.workloads import Workload

# Longer than an election but shorter than most outages, so some calls time out while most succeed on a retry.
CALL_TIMEOUT_S = 2.5
# The address of a load balancer in front of all nodes.
BALANCER = "127.0.9.9:7420"
# Ids of the connector's own liveness probes start far above the client's request ids.
_FIRST_PROBE_ID = 1 << 40


class SimulatedConnector:
    """A `client.connection.Connector` on the simulated network, for one client host."""

    def __init__(self, world: World, host: str, on_open: Callable[[str, ClientProtocol], None] | None = None) -> None:
        self._world = world
        self._host = host
        self._opened = on_open
        self._network = world.network.host(host)
        self._next_id = itertools.count(_FIRST_PROBE_ID).__next__
        self._open: dict[ClientProtocol, None] = {}
        self._is_closed = False

    def endpoints(self) -> list[str]:
        """Return the endpoints with which to configure the client."""
        return [machine.client_address for machine in self._world.machines.values()]

    def connect(self, address: str, events: ConnectionEvents) -> None:
        if self._is_closed:
            return

        def on_connected(protocol: ClientProtocol) -> None:
            self._open[protocol] = None
            if self._opened is not None:
                self._opened(self._host, protocol)
            events.on_open(protocol)

        def on_lost(protocol: ClientProtocol, reason: str, code: str) -> None:
            self._open.pop(protocol, None)
            events.on_closed(reason, code)

        def on_failed(error: OSError) -> None:
            if not self._is_closed:
                events.on_failed(f"cannot connect to {address}: {error}")

        def create_protocol() -> ClientProtocol:
            return ClientProtocol(self._world.loop, self._next_id, on_connected, on_lost, events.on_silent, SILENCE_S)

        self._network.connect(address, create_protocol, on_failed, CONNECT_TIMEOUT_S)

    def die(self) -> None:
        """Simulate a client crash by ignoring further connection attempts from its remaining tasks."""
        self._is_closed = True

    async def close(self) -> None:
        self._is_closed = True
        for protocol in list(self._open):
            protocol.close("closed by this client")


class BalancedConnector(SimulatedConnector):
    """A connector that can reach only a round-robin load balancer, which performs no health checks."""

    _connections = 0

    def endpoints(self) -> list[str]:
        return [BALANCER]

    def connect(self, address: str, events: ConnectionEvents) -> None:
        if address != BALANCER:
            self._world.loop.call_soon(events.on_failed, f"{address} is unreachable")
            return
        self._connections += 1
        addresses = super().endpoints()
        super().connect(addresses[self._connections % len(addresses)], events)


class Worker:
    """A client process that runs workload steps sequentially, through the load balancer if `is_balanced` is set."""

    def __init__(
        self, world: World, number: int, workloads: list[Workload], delay_s: float, *, is_balanced: bool
    ) -> None:
        self.world = world
        self.number = number
        self.host = f"c{number}"
        self._workloads = workloads
        self._pause_s = delay_s
        self._is_balanced = is_balanced
        self._chance = Random(world.chance.getrandbits(64))
        self._task: asyncio.Task[None]
        self._lives = 0
        self.start()

    def start(self) -> None:
        self._lives += 1
        connector_class = BalancedConnector if self._is_balanced else SimulatedConnector
        self._connector = connector_class(self.world, self.host, self.world.nemesis.opened)
        self.client = self.world.client(self._connector)
        self._task = self.world.loop.create_task(self._work(self.client))

    def crash(self) -> None:
        """Kill and restart the client. A call in flight may or may not take effect."""
        self.world.story.tell(self.host, "killed")
        self._task.cancel()
        self._connector.die()
        self.world.network.kill(self.host, silently=False)
        self.world.network.revive(self.host)
        self.start()

    async def ended(self) -> None:
        await asyncio.wait((self._task,))
        if not self._task.cancelled() and self._task.exception() is not None:
            error = self._task.exception()
            self.world.violation("client", f"a call raised {error!r}", error)
        await self.client.close()

    async def _work(self, client: Client) -> None:
        world, chance = self.world, self._chance
        worker = self.number * 1000 + self._lives
        while not world.is_over:
            workload = chance.choice(self._workloads)
            await workload.step(client, worker, chance)
            # Mix zero delays, which make operations race, with longer ones.
            await asyncio.sleep(self._pause_s * 2.0 * chance.random() ** 2 if chance.random() < 0.8 else 0.0)


class Operator:
    """A simulated administrator who changes membership and transfers leadership through the real client.

    Operations run one at a time, with a timeout. `World._settle` completes any that were left unfinished.
    """

    # Twice as long as a promotion takes when it requires a snapshot over a slow link.
    PATIENCE_S = 20.0

    def __init__(self, world: World) -> None:
        self._world = world
        self._chance = Random(world.chance.getrandbits(64))
        self.client = world.client(SimulatedConnector(world, "op"))
        self.task: asyncio.Task[None] | None = None

    @property
    def is_busy(self) -> bool:
        return self.task is not None and not self.task.done()

    def begin(self, operation: str, name: str) -> None:
        """Start an operation: "join", "leave", "replace" or "graceful transfer"."""
        assert not self.is_busy
        self._world.story.tell("operator", operation, name=name)
        methods = {"join": self.join, "leave": self.leave, "replace": self.replace, "graceful transfer": self.transfer}
        method = methods[operation]
        self.task = self._world.spawn(self._bounded(operation, name, method(name)))

    async def _bounded(self, operation: str, name: str, coroutine: object) -> None:
        try:
            async with asyncio.timeout(self.PATIENCE_S):
                await coroutine  # type: ignore[misc]
            self._world.story.tell("operator", f"{operation}: done", name=name)
        except TimeoutError:
            self._world.story.tell("operator", f"{operation}: timed out", name=name)
        except KvError as error:
            self._world.story.tell("operator", f"{operation}: rejected", name=name, code=error.code)

    async def transfer(self, name: str) -> None:
        await self.client.transfer_leader(name)

    async def leave(self, name: str) -> None:
        """Remove a member, first transferring leadership away from it if necessary."""
        while True:
            # A node's status may be stale, so just try the removal and let the leader decide.
            try:
                await self.client.member_remove(name)
                break
            except KvError as error:
                if error.code == "member_unknown":
                    break
                self._world.story.tell("operator", "not removed", name=name, code=error.code)
                if error.code == "cannot_remove_leader":
                    await self._quietly(self.client.transfer_leader(""))
                elif error.code == "would_lose_quorum":
                    raise
            await asyncio.sleep(0.2)
        # The machine is left running. If it missed its removal, it must not disrupt the cluster when it returns.
        machine = self._world.machines.get(name)
        if machine is not None:
            machine.is_removed = True

    async def join(self, name: str) -> None:
        """Add the named machine as a voter, starting it first if it is down."""
        world = self._world
        machine = world.machines[name]
        # Sometimes leave the node as a learner for a while.
        promote_after_s = world.time.now_s + (0.0 if world.is_over else self._chance.choice([0.0, 3.0]))
        while True:
            status = await self.client.status()
            if machine.process is None:
                if machine.is_broken:
                    return
                others = tuple(member for member in status.members if member.name != name)
                machine.boot(others)
            node = machine.node
            member = next((member for member in status.members if member.name == name), None)
            try:
                if node is None:
                    pass
                elif member is None:
                    await self.client.member_add(
                        name, machine.peer_address, machine.client_address, node.raft.node_id, world.cluster_id
                    )
                elif member.voter:
                    return
                elif node.status().applied_index >= status.commit_index and world.time.now_s >= promote_after_s:
                    await self.client.member_promote(name)
            except KvError as error:
                world.story.tell("operator", "join: retrying", name=name, code=error.code)
            await asyncio.sleep(0.1)

    async def replace(self, name: str) -> None:
        """Replace a permanently lost machine with a new one, sometimes under the same name."""
        await self._replace(name, name if self._chance.random() < 0.5 else "")

    async def replace_under_its_name(self, name: str) -> None:
        await self._replace(name, name)

    async def _replace(self, name: str, new_name: str) -> None:
        world = self._world
        await self.leave(name)
        world.retire(name)
        replacement = world.add_machine(new_name)
        await self.join(replacement.name)

    async def _quietly(self, call: object) -> None:
        try:
            await call  # type: ignore[misc]
        except KvError as error:
            self._world.story.tell("operator", "rejected", code=error.code)
