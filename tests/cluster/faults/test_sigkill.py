"""Repeatedly kill nodes of a three-node cluster, usually the leader, under full load.

Throughout the run, a linearizable read through any node must reflect every write acknowledged before it started. At the
end, no acknowledged write may be lost or applied twice (see `histories.py`), and the replicas must be identical.

The nodes run with `small_limits.py`, so they flush, compact their logs and send snapshots to lagging peers.

The kill schedule is seeded, but also depends on the machine's speed. `pytest -s` prints the number of kills, the
throughput and the failover times.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from pathlib import Path
from random import Random

from msgspec import Raw

import kvstore
from bench.rig.cluster import Cluster
from kvstore import Client, OutcomeUnknown, Range, RangeResult, Unavailable
from kvstore.protocol import codec
from kvstore.unstable import NodeStatus
from tests.cluster.histories import Ledger, random_write, read_all
from tests.support.length import length

SEED = 20_261_122
DURATION_S = length(short=10, long=90)
KILLS_MIN = length(short=5, long=30)
CLIENT_COUNT = 8
WRITERS_PER_CLIENT = 4
# About one kill every two seconds. If recovery is slow, the run is extended until it reaches `KILLS_MIN`.
KILL_INTERVAL_S = (1.4, 2.8)
RESTART_DELAY_S = (0.2, 1.2)
# Longer than any expected outage, so that nearly every write is retried until it is acknowledged, but shorter than the
# one-minute session lifetime.
TIMEOUT_S = 30.0
# Allows for slow restarts and elections on a busy machine.
OUTAGE_MAX_S = 30.0
# Readers must observe every kill without dominating the load.
READ_INTERVAL_S = 0.005
REGISTER = b"put/register"


class Register:
    """A key that a single writer increments, with the bounds on what a read may return."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self.attempted = self.acknowledged = 0

    async def increment(self, kv: Client) -> None:
        self.attempted += 1
        value = b"%d" % self.attempted
        self._ledger.try_put(REGISTER, value)
        try:
            await kv.put(REGISTER, value)
        except (OutcomeUnknown, Unavailable):
            return
        self._ledger.put(REGISTER, value)
        self.acknowledged = int(value)

    def check(self, minimum: int, value: bytes | None, reader: str) -> int:
        """Check and return a read's value. `minimum` was already acknowledged or read when the read started."""
        actual = int(value or b"0")
        assert minimum <= actual <= self.attempted, f"{reader} read {actual} after {minimum} was acknowledged or read"
        return actual


class NodeReader:
    """Sends linearizable reads to a specific node, whereas the real client would send them to the leader."""

    def __init__(self, name: str, address: str) -> None:
        self.name = name
        self._host, port = address.split(":")
        self._port = int(port)
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._id = 1
        self.reads = 0

    async def read(self, key: bytes) -> bytes | None:
        """Read `key`. Raise OSError or EOFError if the node is down, or `Unavailable` if it rejects the read."""
        if self._streams is None:
            self._streams = await asyncio.open_connection(self._host, self._port)
            self._streams[1].write(codec.encode_frame(codec.Hello(1, codec.PROTOCOL_VERSION)))
        reader, writer = self._streams
        self._id += 1
        request = Raw(codec.encode_request(Range(key)))
        writer.write(codec.encode_frame(codec.Read(self._id, codec.ReadLevel.LINEARIZABLE, 0, request)))
        while True:
            size = int.from_bytes(await reader.readexactly(4), "big")
            frame = codec.decode_server_frame(await reader.readexactly(size))
            if isinstance(frame, codec.Failure):
                raise Unavailable(frame.message, code=frame.code)
            if isinstance(frame, codec.Answer) and frame.id == self._id:
                result = codec.decode_result(frame.result)
                assert isinstance(result, RangeResult), result
                self.reads += 1
                return result.records[0].value if result.records else None

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].close()
            self._streams = None


class Campaign:
    """Kills and restarts nodes, and measures the resulting outages."""

    def __init__(self, cluster: Cluster, ledger: Ledger) -> None:
        self._cluster = cluster
        self._ledger = ledger
        self._rng = Random(SEED)
        self._restarts: dict[str, asyncio.Task[None]] = {}
        self.kills = self.leader_kills = self.double_kills = 0
        self.outages_s: list[float] = []
        """Failover times for leaders that were killed while both followers were up."""

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + DURATION_S
        try:
            async with self._cluster.client(OUTAGE_MAX_S) as probe:
                while loop.time() < deadline or self.kills < KILLS_MIN or not (self.leader_kills and self.double_kills):
                    await self._kill(probe)
                    await asyncio.sleep(self._rng.uniform(*KILL_INTERVAL_S))
            await asyncio.gather(*self._restarts.values())
        finally:
            for restart in self._restarts.values():
                restart.cancel()

    async def _kill(self, probe: Client) -> None:
        cluster = self._cluster
        rng = self._rng
        alive = [name for name in cluster.nodes if name not in self._restarts]
        for name in alive:
            assert cluster.nodes[name].running, f"{name} exited unexpectedly"
        if not alive:
            await asyncio.wait(self._restarts.values(), return_when=asyncio.FIRST_COMPLETED)
            return
        responses = await asyncio.gather(*(cluster.status(name) for name in alive))
        leader = current_leader([response for response in responses if response is not None])
        victim = leader if leader and rng.random() < 0.5 else rng.choice(alive)
        victims = [victim]
        force_double_kill = self.kills >= 2 and not self.double_kills  # even a short run needs one
        if len(alive) > 1 and (rng.random() < 0.2 or force_double_kill):
            victims.append(rng.choice([name for name in alive if name != victim]))
            self.double_kills += 1
        are_followers_up = len(responses) == 3 and None not in responses and len(victims) == 1
        killed_at = time.monotonic()
        for name in victims:
            cluster.kill(name)
            self._restarts[name] = asyncio.create_task(self._restart(name, rng.uniform(*RESTART_DELAY_S)))
        self.kills += len(victims)
        self.leader_kills += leader in victims
        key = b"put/probe"
        value = b"%d" % self.kills
        self._ledger.try_put(key, value)
        await probe.put(key, value)
        self._ledger.put(key, value)
        if victim == leader and are_followers_up:
            self.outages_s.append(time.monotonic() - killed_at)

    async def _restart(self, name: str, after_s: float) -> None:
        await asyncio.sleep(after_s)
        self._cluster.start(name)
        del self._restarts[name]


def current_leader(statuses: list[NodeStatus]) -> str:
    leaders = [status for status in statuses if status.role == "leader"]
    return max(leaders, key=lambda status: status.term).name if leaders else ""


async def keep_reading(kv: Client, register: Register, stop: asyncio.Event) -> None:
    while not stop.is_set():
        minimum = register.acknowledged
        try:
            record = await kv.get(REGISTER)
        except Unavailable:
            continue  # the request timed out
        register.check(minimum, record.value if record else None, "a client")
        await asyncio.sleep(READ_INTERVAL_S)


async def keep_reading_through(node: NodeReader, register: Register, stop: asyncio.Event) -> None:
    minimum = 0
    try:
        while not stop.is_set():
            minimum = max(minimum, register.acknowledged)
            try:
                async with asyncio.timeout(OUTAGE_MAX_S):
                    value = await node.read(REGISTER)
                minimum = register.check(minimum, value, f"a client of {node.name}")
            except Unavailable:
                pass
            except TimeoutError:
                raise AssertionError(f"{node.name} did not answer a read within {OUTAGE_MAX_S:g} s") from None
            except (OSError, EOFError):
                node.close()
            await asyncio.sleep(READ_INTERVAL_S)
    finally:
        node.close()


async def test_acknowledged_writes_survive_sigkill(tmp_path: Path) -> None:
    ledger = Ledger()
    register = Register(ledger)
    stop = asyncio.Event()

    async def keep_writing(kv: Client, name: bytes) -> None:
        rng = Random(f"{SEED}/{name!r}")
        number = 0
        while not stop.is_set():
            await random_write(kv, ledger, name, number, rng)
            number += 1

    async def keep_counting(kv: Client) -> None:
        while not stop.is_set():
            await register.increment(kv)

    async with Cluster(tmp_path, main="tests.cluster.programs.small_limits") as cluster:
        clients = [kvstore.connect(cluster.endpoints, timeout_s=TIMEOUT_S) for _ in range(CLIENT_COUNT)]
        node_readers = [NodeReader(node.name, node.client_address) for node in cluster.nodes.values()]
        campaign = Campaign(cluster, ledger)
        tasks = [
            *(
                asyncio.create_task(keep_writing(kv, b"w%d.%d" % (index, number)))
                for index, kv in enumerate(clients)
                for number in range(WRITERS_PER_CLIENT)
            ),
            asyncio.create_task(keep_counting(clients[0])),
            asyncio.create_task(keep_reading(clients[1], register, stop)),
            *(asyncio.create_task(keep_reading_through(node, register, stop)) for node in node_readers),
        ]
        started_at = time.monotonic()
        campaign_task = asyncio.create_task(campaign.run())
        try:
            # Readers and writers finish early only if they fail.
            await asyncio.wait([campaign_task, *tasks], return_when=asyncio.FIRST_COMPLETED)
            for task in (campaign_task, *tasks):
                if task.done():
                    task.result()
            elapsed_s = time.monotonic() - started_at
            stop.set()
            await asyncio.gather(*tasks)
            async with cluster.client(OUTAGE_MAX_S) as kv:
                floor = ledger.floor()
                violations = ledger.find_violations(await read_all(kv), floor)
            assert not violations, f"{len(violations)} violations:\n" + "\n".join(violations[:20])
            assert all(node.running for node in cluster.nodes.values())
            await cluster.converged()
        finally:
            stop.set()
            campaign_task.cancel()
            for kv in clients:
                await kv.close()
            await asyncio.gather(campaign_task, *tasks, return_exceptions=True)
        outages_s = campaign.outages_s or [float("nan")]
        snapshot_count = sum(node.log().count("installing a snapshot") for node in cluster.nodes.values())
        reads = ", ".join(f"{node.name}: {node.reads}" for node in node_readers)
        print(
            f"SIGKILL: {campaign.kills} kills in {elapsed_s:.0f} s, {campaign.leader_kills} of a leader, "
            f"{campaign.double_kills} of two nodes at once; {ledger.acknowledged / elapsed_s:.0f} operations/s; "
            f"{snapshot_count} snapshots installed; reads through {reads}\n"
            f"failover time ({len(campaign.outages_s)} samples): "
            f"median {statistics.median(outages_s):.2f} s, max {max(outages_s):.2f} s"
        )
        assert campaign.kills >= KILLS_MIN
        assert all(node.reads for node in node_readers)
