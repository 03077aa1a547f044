"""Fair CPU sharing: under costly load from one access key, another keeps a third of its sequential put throughput.

Three real nodes, a gateway and real clients run in virtual time, as if they shared one slow processor. The clock
advances with counted work, so results do not depend on the speed of the test machine.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, cast
from unittest.mock import MagicMock

import pytest
from msgspec.structs import replace

from kvstore import Client, KvError, absent
from kvstore.protocol import codec
from kvstore.protocol.model import Block, Put, Range, RunCommands, SetAccess, Txn
from kvstore.protocol.secret import hash_secret
from kvstore.redis.gateway.cluster import matching
from kvstore.redis.gateway.commands import pubsub
from kvstore.redis.gateway.connections.backend import Backend
from kvstore.redis.gateway.gateway import Gateway
from kvstore.redis.gateway.probes import KeyTimeCollector
from kvstore.redis.gateway.scripts.sandbox import Sandboxes
from kvstore.server.telemetry.metrics import create_registry
from kvstore.server.writes import batcher
from kvstore.system.timing.meters import Meter
from kvstore.work import _JobGreenlet
from tests.kvstore.server.virtual_cluster import NAMES, SECRET, Cluster, use_virtual_loop
from tests.support.fakes.gateway import InProcessSandbox, RedisClient

pytestmark = pytest.mark.integration

# Counted work takes this many times longer, which makes small requests costly and keeps the tests short.
SLOWDOWN = 10
WINDOW_S = 3.0
SET_SIZE = 600
Call = Callable[[], Awaitable[object]]


def commands(*lines: bytes) -> RunCommands:
    return RunCommands(b"redis/", tuple(Block(0, 2, (tuple(line.split()),)) for line in lines))


class SlowCluster(Cluster):
    """A cluster with the access keys `ops` (an admin), `costly`, `other` and `reader`."""

    def __init__(self) -> None:
        super().__init__()
        self.network.latency_s = 0.0015  # limits the number of puts to simulate
        self.tasks: list[asyncio.Task[None]] = []

    async def fill(self) -> None:
        async with self.client(*NAMES) as kv:
            for key in (b"a", b"b"):
                members = b" ".join(b"%b%d" % (key, number) for number in range(SET_SIZE))
                await kv.run_commands(commands(b"SADD %b %b" % (key, members)), writes=True)
            await kv._submitter.write(SetAccess("ops", True, admin=True, secret=hash_secret(SECRET)), None)
        self.ops = self.client_as("ops")
        for name, write in (("costly", (b"",)), ("other", (b"",)), ("reader", ())):
            await self.ops._submitter.write(SetAccess(name, True, (b"",), write, secret=hash_secret(SECRET)), None)

    def client_as(self, name: str, *reachable: str) -> Client:
        return self.client(*reachable or NAMES, name=name)

    def work(self, seconds: float) -> None:
        self.time.now_s += seconds

    def repeat(self, call: Call, concurrency: int = 1) -> list[int]:
        """Repeat a call in background tasks, and return a one-item list that counts its successes."""
        counter = [0]

        async def run_forever() -> None:
            while True:
                with suppress(KvError):
                    await call()
                    counter[0] += 1
                await asyncio.sleep(0)

        self.tasks += [self.loop.create_task(run_forever()) for _ in range(concurrency)]
        return counter

    def measure_rate(self, counter: list[int], window_s: float = WINDOW_S) -> float:
        before = counter[0]
        start = self.time.now_s
        self.run(asyncio.sleep(window_s))
        return (counter[0] - before) / (self.time.now_s - start)

    def relative_throughput(self, put: Call, costly_call: Call, concurrency: int = 1) -> float:
        """Return the throughput of `put` while `costly_call` runs, as a fraction of its throughput alone."""
        self.run(cast(Any, put()))
        puts = self.repeat(put)
        baseline = self.measure_rate(puts, 0.2)
        costly_successes = self.repeat(costly_call, concurrency)
        self.run(asyncio.sleep(0.5))
        fraction = self.measure_rate(puts) / baseline
        self.until(lambda: costly_successes[0], 30.0)  # the costly key is throttled but not starved
        return fraction

    def gateway(self) -> Gateway:
        return Gateway(
            lambda credentials: self.client_as(credentials.name if credentials else "ops"),
            None,
            sandboxes=Sandboxes(InProcessSandbox),
        )

    def redis(self, gateway: Gateway, name: str) -> RedisClient:
        client = RedisClient(cast(Any, gateway))
        assert self.run(client.run((b"AUTH", name.encode(), SECRET.encode()))) == [b"OK"]
        return client


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[SlowCluster]:
    with use_virtual_loop(SlowCluster()) as running_cluster:
        slow_cluster = cast(SlowCluster, running_cluster)
        slow_cluster.run(asyncio.sleep(1.5))  # let the leader raise the cluster version
        slow_cluster.run(slow_cluster.fill())
        decode = codec.decode_client_frame

        def set_used_us(job: Any, used_us: int) -> None:
            slow_cluster.work(SLOWDOWN * max(0, used_us - job.used_us) / 1e6)
            vars(job)["used_us"] = used_us

        def timed_decoding(body: bytes) -> Any:
            slow_cluster.work(SLOWDOWN * (20 + len(body) / 64) / 1e6)
            return decode(body)

        monkeypatch.setattr(_JobGreenlet, "used_us", property(lambda job: vars(job).get("used_us", 0), set_used_us))
        monkeypatch.setattr(codec, "decode_client_frame", timed_decoding)
        monkeypatch.setattr(Backend, "now", staticmethod(slow_cluster.time.monotonic))
        yield slow_cluster
        for task in asyncio.all_tasks(slow_cluster.loop):
            task.cancel()
        slow_cluster.until(lambda: all(task.done() for task in slow_cluster.tasks))


UNION = commands(b"SUNIONSTORE c a b")
READS = commands(*[b"SINTERCARD 2 a b"] * 10)
COUNT = Range(b"redis/", b"redis0", count_only=True)


async def replay(kv: Client) -> None:
    async with kv.watch(prefix=b"redis/", from_revision=1) as watch:
        for _ in range(SET_SIZE):
            await anext(watch)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "reachable", "concurrency", "costly"),
    [
        ("costly", NAMES, 1, lambda kv: kv.run_commands(UNION, writes=True)),
        ("ops", ("n2",), 3, lambda kv: kv.run_commands(UNION, writes=True)),
        ("reader", NAMES, 1, lambda kv: kv.run_commands(READS, writes=True)),
        ("reader", ("n2",), 8, lambda kv: kv.range(prefix=b"redis/", count_only=True)),
        ("reader", NAMES, 1, lambda kv: kv.txn([], [COUNT] * 80, [], timeout=30.0)),
        ("reader", NAMES, 4, replay),
        ("costly", NAMES, 1, lambda kv: kv.txn([], [COUNT] * 8, [Put(b"never", b"")])),
        ("costly", NAMES, 200, lambda kv: kv.put(b"flood", b"")),
        ("reader", NAMES, 200, lambda kv: kv.status()),
    ],
    ids=["union", "relayed admin", "reader", "scans", "long read", "replays", "unused write", "puts", "statuses"],
)
def test_key_keeps_a_third_of_its_throughput_under_costly_load(
    cluster: SlowCluster, name: str, reachable: tuple[str, ...], concurrency: int, costly: Any
) -> None:
    other = cluster.client_as("other")
    kv = cluster.client_as(name, *reachable)
    assert cluster.relative_throughput(lambda: other.put(b"k", b"v"), lambda: costly(kv), concurrency) > 1 / 3


def test_throttling_survives_failover_but_exempts_keepalives(cluster: SlowCluster) -> None:
    other = cluster.client_as("other")
    costly = cluster.client_as("costly")
    lease = cluster.run(costly.grant_lease(60.0)).lease
    cluster.repeat(lambda: other.put(b"k", b"v"))
    cluster.run(_run_as_write(costly, commands(*[b"SUNIONSTORE c a b"] * 4)))
    cluster.nodes["n1"].raft.transfer("n2", lambda _error: None)
    cluster.until(lambda: cluster.leader == "n2")
    throttled_put = cluster.loop.create_task(cluster.client_as("costly").put(b"held", b""))
    for _ in range(10):
        cluster.run(costly.keep_lease(lease))
    assert not throttled_put.done()
    cluster.until(throttled_put.done)
    metrics = create_registry(cluster.nodes["n2"], MagicMock(lengths=Meter()))
    busy, waited = (
        [metrics.get_sample_value(f"kvstore_key_{metric}_seconds_total", {"key": key}) for key in ("costly", "other")]
        for metric in ("busy", "held")
    )
    assert busy[0] > busy[1] > 0  # type: ignore[operator]
    assert waited[0] > waited[1] == 0  # type: ignore[operator]


def test_lone_key_is_not_throttled_for_its_own_keepalives(cluster: SlowCluster) -> None:
    costly = cluster.client_as("costly")
    lease = cluster.run(costly.grant_lease(60.0)).lease
    cluster.run(asyncio.sleep(11.0))  # until the other keys no longer count as active
    cluster.repeat(lambda: costly.keep_lease(lease))
    cluster.run(_run_as_write(costly, commands(*[b"SUNIONSTORE c a b"] * 4)))
    cluster.run(costly.put(b"k", b"v"))
    assert cluster.nodes["n1"].reporter.time_by_key()["costly"][1] == 0


def test_queued_admin_writes_do_not_block_other_connections(
    cluster: SlowCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in (("WAITING_REQUESTS_HIGH", 16), ("WAITING_REQUESTS_LOW", 8), ("ENTRY_OPERATIONS_MAX", 1)):
        monkeypatch.setattr(batcher, name, value)
    other = cluster.client_as("other")
    ops = cluster.ops
    assert (
        cluster.relative_throughput(lambda: other.put(b"k", b"v"), lambda: ops.run_commands(UNION, writes=True), 30)
        > 1 / 3
    )


def test_write_barrier_does_not_wait_for_a_throttled_key(cluster: SlowCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batcher, "ENTRY_OPERATIONS_MAX", 1)
    other = cluster.client_as("other")
    costly = cluster.client_as("costly")
    leader = cluster.nodes["n1"]
    cluster.repeat(lambda: other.get(b"k"))
    cluster.repeat(lambda: costly.run_commands(UNION, writes=True, timeout=60.0), 30)
    cluster.until(lambda: leader.components.batcher.waiting > 20)
    queue_lengths: list[int] = []
    leader.components.batcher.after_earlier_writes(lambda: queue_lengths.append(leader.components.batcher.waiting))
    cluster.until(lambda: queue_lengths)
    assert queue_lengths[0] > 20


def send_with_hello(cluster: SlowCluster, frames: Iterable[Any]) -> Any:
    """Connect to the leader as `reader`, send the Hello and the frames in one packet, and return the connection."""
    connection = cast(Any, cluster.nodes["n1"].listener)._accept()
    connection.connection_made(MagicMock(get_extra_info=lambda _: None, get_write_buffer_size=int, is_closing=bool))
    hello = codec.Hello(1, codec.PROTOCOL_VERSION, "", "reader", SECRET)
    connection.data_received(b"".join(map(codec.encode_frame, [hello, *frames])))
    return connection


def test_requests_sent_with_the_hello_are_throttled_too(cluster: SlowCluster) -> None:
    other = cluster.client_as("other")

    async def connect() -> None:
        send_with_hello(cluster, map(codec.StatusRequest, range(2, 500))).connection_lost(None)
        await asyncio.sleep(0.01)

    assert cluster.relative_throughput(lambda: other.put(b"k", b"v"), connect) > 1 / 3


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"puts": False}, {"from_revision": 2**40}])
def test_writer_keeps_a_third_of_its_throughput_with_many_watches(
    cluster: SlowCluster, options: dict[str, Any]
) -> None:
    other = cluster.client_as("other")
    cluster.run(other.put(b"k", b"v"))
    puts = cluster.repeat(lambda: other.put(b"k", b"v"))
    baseline = cluster.measure_rate(puts, 0.2)
    watch = codec.Watch(0, b"k", None, 0, prev=False, puts=True, deletes=True, future=True, window_bytes=2**20)
    send_with_hello(cluster, [replace(watch, id=id, **options) for id in range(2, 1002)])
    cluster.until(lambda: cluster.nodes["n1"].components.watches.count == 1000)
    assert cluster.measure_rate(puts) > baseline / 3


# --- read-only requests -----------------------------------------------------------------------------------------------


def test_read_only_requests_do_not_enter_the_log(cluster: SlowCluster) -> None:
    reader = cluster.client_as("reader")
    writer = cluster.client_as("costly")
    leader = cluster.nodes["n1"]

    async def read(kv: Client) -> None:
        assert (await kv.run_commands(commands(b"SCARD a"), writes=True)).answers == (b":%d\r\n" % SET_SIZE,)
        await kv._submitter.write(Range(b"k"), None)
        await kv._submitter.write(Txn((absent(b"k"),), (Range(b"k"),), ()), None)

    for kv in (reader, writer):
        cluster.run(read(kv))  # this opens a session
        before = leader.components.batcher.proposed_requests
        cluster.run(read(kv))
        assert leader.components.batcher.proposed_requests == before
    responses = cluster.run(_run_as_write(reader, commands(b"SCARD a", b"SET k v"))).answers
    assert responses[0] == b":%d\r\n" % SET_SIZE
    assert b"NOPERM" in responses[1]
    assert leader.components.batcher.proposed_requests == before
    assert cluster.run(writer.add(b"n", 1)).value == 1, "the session must still be usable"


async def _run_as_write(kv: Client, request: RunCommands) -> Any:
    return await kv.run_commands(request, writes=True)


def test_read_that_needs_the_time_appends_only_the_time_to_the_log(cluster: SlowCluster) -> None:
    reader = cluster.client_as("reader")
    wal = cluster.nodes["n1"].raft.storage.wal
    cluster.run(_run_as_write(cluster.ops, commands(b"SET short v PX 500")))
    assert cluster.run(_run_as_write(reader, commands(b"EXISTS short"))).answers == (b":1\r\n",)
    cluster.run(asyncio.sleep(1.0))
    exists, time = cluster.run(_run_as_write(reader, commands(b"EXISTS short", b"TIME"))).answers
    assert (exists, time[:2]) == (b":0\r\n", b"*2")
    assert not any(b"EXISTS" in bytes(entry[0]) for entry in wal.entries[:])
    before = cluster.nodes["n1"].components.batcher.proposed_requests
    calls = [cluster.loop.create_task(_run_as_write(reader, commands(b"TIME"))) for _ in range(100)]
    cluster.until(lambda: all(call.done() and call.result() for call in calls))
    assert cluster.nodes["n1"].components.batcher.proposed_requests - before < 20, (
        "concurrent TIME commands should share proposals"
    )


# --- the gateway ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(("connections", "pipelined"), [(1, 80), (80, 1)])
def test_listing_channels_leaves_others_a_third_of_their_throughput(
    cluster: SlowCluster, monkeypatch: pytest.MonkeyPatch, connections: int, pipelined: int
) -> None:
    def slow_match(*arguments: Any) -> Any:
        cluster.work(0.012)  # as with 50,000 channels
        return matching.matching_names(*arguments)

    monkeypatch.setattr(pubsub, "matching_names", slow_match)
    gateway = cluster.gateway()
    other = cluster.redis(gateway, "other")
    costly = [cluster.redis(gateway, "reader") for _ in range(connections)]

    def list_channels() -> Awaitable[object]:
        return asyncio.gather(*[client.run(*[(b"PUBSUB", b"CHANNELS", b"*x")] * pipelined) for client in costly])

    assert cluster.relative_throughput(lambda: other.run((b"SET", b"k", b"v")), list_channels) > 1 / 3
    _, held = KeyTimeCollector(gateway.backend.time).collect()
    held_s = {sample.labels["key"]: sample.value for sample in held.samples}
    assert held_s["other"] == 0
    assert held_s["reader"] > 0


def test_client_that_disconnects_while_throttled_pops_no_job(
    cluster: SlowCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    gateway = cluster.gateway()
    other = cluster.redis(gateway, "other")
    worker = cluster.redis(gateway, "costly")
    shares = gateway.backend.time
    monkeypatch.setattr(worker, "pause_reading", pause := MagicMock())
    cluster.repeat(lambda: other.run((b"SET", b"k", b"v")))
    shares.charge("costly", 0.3, shares.now())
    cluster.tasks.append(cluster.loop.create_task(cast(Any, worker.run((b"BLPOP", b"jobs", b"0")))))
    cluster.run(other.run((b"RPUSH", b"jobs", b"job")))
    if not pause.called:  # the gateway cannot see a disconnect while reading is paused
        worker.close()
    cluster.until(lambda: not shares.waiting)
    cluster.run(asyncio.sleep(0.1))
    assert cluster.run(other.run((b"LLEN", b"jobs"))) == [1]


def test_script_time_is_charged_to_its_access_key(cluster: SlowCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    run = InProcessSandbox.run

    async def slow_run(*arguments: Any) -> Any:
        cluster.work(0.3)
        return await run(*arguments)

    monkeypatch.setattr(InProcessSandbox, "run", slow_run)
    gateway = cluster.gateway()
    other = cluster.redis(gateway, "other")
    costly = cluster.redis(gateway, "costly")
    assert (
        cluster.relative_throughput(
            lambda: other.run((b"SET", b"k", b"v")), lambda: costly.run((b"EVAL", b"return 1", b"0"))
        )
        > 1 / 3
    )
