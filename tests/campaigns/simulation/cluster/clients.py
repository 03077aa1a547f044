"""The simulated clients: workers that call the real `Client` over simulated connections."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING

from kvstore.client.client import Client
from kvstore.client.transport.connection import CONNECT_TIMEOUT_S, ConnectionEvents
from kvstore.client.transport.frames import SILENCE_TIMEOUT_S, ClientProtocol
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
    """A client `Connector` for one host on the simulated network."""

    def __init__(self, world: World, host: str, on_open: Callable[[str, ClientProtocol], None] | None = None) -> None:
        self._world = world
        self._host = host
        self._on_open = on_open
        self._network = world.network.host(host)
        self._next_id = itertools.count(_FIRST_PROBE_ID).__next__
        self._protocols: dict[ClientProtocol, None] = {}
        self._is_closed = False

    def endpoints(self) -> list[str]:
        return self._world.client_addresses()

    def connect(self, address: str, events: ConnectionEvents) -> None:
        if self._is_closed:
            return

        def on_connected(protocol: ClientProtocol) -> None:
            self._protocols[protocol] = None
            if self._on_open is not None:
                self._on_open(self._host, protocol)
            events.on_open(protocol)

        def on_lost(protocol: ClientProtocol, reason: str, code: str) -> None:
            self._protocols.pop(protocol, None)
            events.on_closed(reason, code)

        def on_failed(error: OSError) -> None:
            if not self._is_closed:
                events.on_failed(f"cannot connect to {address}: {error}")

        def create_protocol() -> ClientProtocol:
            return ClientProtocol(
                self._world.loop, self._next_id, on_connected, on_lost, events.on_silent, SILENCE_TIMEOUT_S
            )

        self._network.connect(address, create_protocol, on_failed, CONNECT_TIMEOUT_S)

    def kill(self) -> None:
        """Simulate a client crash by ignoring further connection attempts from its remaining tasks."""
        self._is_closed = True

    async def close(self) -> None:
        self._is_closed = True
        for protocol in list(self._protocols):
            protocol.close("closed by this client")


class BalancedConnector(SimulatedConnector):
    """A connector that can reach only a round-robin load balancer, which performs no health checks."""

    _connection_count = 0

    def endpoints(self) -> list[str]:
        return [BALANCER]

    def connect(self, address: str, events: ConnectionEvents) -> None:
        if address != BALANCER:
            self._world.loop.call_soon(events.on_failed, f"{address} is unreachable")
            return
        self._connection_count += 1
        addresses = [machine.client_address for machine in self._world.machines.values()]
        super().connect(addresses[self._connection_count % len(addresses)], events)


class Worker:
    """A client process that runs workload steps sequentially, through the load balancer if `is_balanced` is set."""

    def __init__(
        self, world: World, number: int, workloads: list[Workload], delay_s: float, *, is_balanced: bool
    ) -> None:
        self.world = world
        self.number = number
        self.host = f"c{number}"
        self._workloads = workloads
        self._delay_s = delay_s
        self._is_balanced = is_balanced
        self._rng = Random(world.rng.getrandbits(64))
        self._task: asyncio.Task[None]
        self._incarnation = 0
        self.start()

    def start(self) -> None:
        self._incarnation += 1
        connector_class = BalancedConnector if self._is_balanced else SimulatedConnector
        self._connector = connector_class(self.world, self.host, self.world.nemesis.on_client_connected)
        self.client = self.world.client(self._connector)
        self._task = self.world.loop.create_task(self._run(self.client))

    def crash(self) -> None:
        """Kill and restart the client. A call in flight may or may not take effect."""
        self.world.story.log(self.host, "killed")
        self._task.cancel()
        self._connector.kill()
        self.world.network.kill(self.host, silently=False)
        self.world.network.revive(self.host)
        self.start()

    async def wait_closed(self) -> None:
        await asyncio.wait((self._task,))
        if not self._task.cancelled() and self._task.exception() is not None:
            error = self._task.exception()
            self.world.fail("client", f"a call raised {error!r}", error)
        await self.client.close()

    async def _run(self, client: Client) -> None:
        world = self.world
        rng = self._rng
        worker = self.number * 1000 + self._incarnation
        while not world.is_over:
            workload = rng.choice(self._workloads)
            await workload.step(client, worker, rng)
            # Mix zero delays, which make operations race, with longer ones.
            await asyncio.sleep(self._delay_s * 2.0 * rng.random() ** 2 if rng.random() < 0.8 else 0.0)


class Operator:
    """A simulated administrator who changes membership and transfers leadership through the real client.

    Operations run one at a time, with a timeout. `World._settle` completes any that were left unfinished.
    """

    # Twice as long as a promotion takes when it requires a snapshot over a slow link.
    TIMEOUT_S = 20.0

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = Random(world.rng.getrandbits(64))
        self.client = world.client(SimulatedConnector(world, "op"))
        self.task: asyncio.Task[None] | None = None

    @property
    def is_busy(self) -> bool:
        return self.task is not None and not self.task.done()

    def start(self, operation: str, name: str) -> None:
        assert not self.is_busy
        self._world.story.log("operator", operation, name=name)
        methods = {"join": self.join, "leave": self.leave, "replace": self.replace, "graceful transfer": self.transfer}
        method = methods[operation]
        self.task = self._world.spawn(self._run_with_timeout(operation, name, method(name)))

    async def _run_with_timeout(self, operation: str, name: str, coroutine: object) -> None:
        try:
            async with asyncio.timeout(self.TIMEOUT_S):
                await coroutine  # type: ignore[misc]
            self._world.story.log("operator", f"{operation}: done", name=name)
        except TimeoutError:
            self._world.story.log("operator", f"{operation}: timed out", name=name)
        except KvError as error:
            self._world.story.log("operator", f"{operation}: rejected", name=name, code=error.code)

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
                self._world.story.log("operator", "removal failed", name=name, code=error.code)
                if error.code == "cannot_remove_leader":
                    await self._ignore_rejection(self.client.transfer_leader(""))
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
        promote_at = world.time.now_s + (0.0 if world.is_over else self._rng.choice([0.0, 3.0]))
        while True:
            status = await self.client.status()
            if machine.process is None:
                if machine.broken_reason:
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
                elif node.reporter.status().applied_index >= status.commit_index and world.time.now_s >= promote_at:
                    await self.client.member_promote(name)
            except KvError as error:
                world.story.log("operator", "join: retrying", name=name, code=error.code)
            await asyncio.sleep(0.1)

    async def replace(self, name: str) -> None:
        """Replace a permanently lost machine with a new one, sometimes under the same name."""
        await self._replace(name, name if self._rng.random() < 0.5 else "")

    async def replace_with_same_name(self, name: str) -> None:
        await self._replace(name, name)

    async def _replace(self, name: str, new_name: str) -> None:
        world = self._world
        await self.leave(name)
        world.retire(name)
        replacement = world.add_machine(new_name)
        await self.join(replacement.name)

    async def _ignore_rejection(self, call: object) -> None:
        try:
            await call  # type: ignore[misc]
        except KvError as error:
            self._world.story.log("operator", "rejected", code=error.code)
