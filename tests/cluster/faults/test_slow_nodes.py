"""A node that is connected but behind does no more harm than a dead one. Run with `-s` to see the recovery times."""

from __future__ import annotations

import asyncio
import itertools
import os
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import cached_property, partial
from pathlib import Path

import aiohttp
import pytest
from redis.asyncio import Redis

import kvstore
from bench.rig import patience
from bench.rig.cluster import CLI_MODULE, Cluster, free_ports, run_command, until
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process, python
from bench.rig.shop import SANDBOX_AUDIT_OPTION, command, sandbox_variables
from demo.shoppers.accounts import ADDRESS
from demo.shoppers.command import create_staff_account
from demo.shoppers.simulation import Options, Simulation, StaffCredentials
from kvstore.raft.health.lag import LAG_MAX_S
from services.shared.store.owners import Service
from tests.campaigns.chaos.cluster import ProxiedCluster
from tests.campaigns.chaos.proxy import CLIENTS, DROP, HOLD, Rule
from tests.campaigns.chaos_shop.shop import open_shop
from tests.campaigns.chaos_shop.slow_links import slow_links_to
from tests.campaigns.runner import run_concurrently
from tests.cluster.programs import medium_log

pytestmark = pytest.mark.slow

RECOVERY_MAX_S = 10
OBSERVATION_S = RECOVERY_MAX_S + 4
NORMAL_LATENCY_MAX_S = 3.0  # allows for a busy machine, and for watches that stay on a node that is 0.5 s behind
POLL_INTERVAL_S = 0.2
CONCURRENT_SEARCHES = 10
FILLER_BYTES = 10_000


class MonitoredCluster(ProxiedCluster):
    """A proxied cluster whose nodes serve health checks and metrics."""

    @cached_property
    def _http_addresses(self) -> dict[str, str]:
        return defaultdict(lambda: f"127.0.0.1:{free_ports(1)[0]}")

    def _address_options(self, name: str) -> list[str]:
        return [*super()._address_options(name), "--http-listen", self._http_addresses[name]]

    async def get(self, name: str, path: str) -> str:
        async with aiohttp.request("GET", f"http://{self._http_addresses[name]}{path}") as response:
            return await response.text()

    async def passes(self, name: str, check: str) -> bool:
        return await self.get(name, check) == "ok\n"

    async def is_ready_without_alarms(self) -> bool:
        return all([await self.passes(name, "/readyz") for name in self.nodes]) and not await self.alarms()

    async def metric(self, name: str, metric: str) -> float:
        return float((await self.get(name, "/metrics")).partition(f"\n{metric} ")[2].split()[0])


class Trade:
    """Operations that depend on watches or local reads. Each raises AssertionError if it fails."""

    def __init__(
        self,
        simulation: Simulation,
        credentials: StaffCredentials,
        session: aiohttp.ClientSession,
        producer: Redis,
        consumer: Redis,
    ) -> None:
        self._simulation = simulation
        self._options = simulation.options
        self._credentials = {"email": credentials.email, "password": credentials.password}
        self._session = session
        self._producer = producer
        self._consumer = consumer  # on another gateway, so that only a watch can wake it
        self._numbers = itertools.count()

    async def run(self, duration_s: int) -> dict[str, float]:
        """Start each operation once a second, and return when each was last slow or failing, in seconds from now."""
        started_at = time.monotonic()
        recovery_s: dict[str, float] = {}

        async def attempt(operation: Callable[[], Awaitable[None]], start_s: int) -> None:
            await asyncio.sleep(start_s)
            try:
                await operation()
                assert time.monotonic() - started_at - start_s < NORMAL_LATENCY_MAX_S
            except AssertionError:
                recovery_s[operation.__name__] = round(time.monotonic() - started_at, 1)

        operations = (self.pay, self.search, self.revoke, self.pop)
        await run_concurrently(*itertools.starmap(attempt, itertools.product(operations, range(duration_s))))
        print(f"  slow or failing in a run of {duration_s} s, until: {recovery_s}")
        return recovery_s

    async def is_normal(self) -> bool:
        return not await self.run(1)

    async def pay(self) -> None:
        accounts = self._simulation.accounts
        account = accounts[next(self._numbers) % len(accounts)]
        order_id = (await account.place_order({self._simulation.skus[0]: 1}, ship_to=ADDRESS))["id"]
        await account.pay(order_id)
        await until(partial(account.is_paid, order_id), RECOVERY_MAX_S, "the payment", POLL_INTERVAL_S)

    async def search(self) -> None:
        url = f"{self._options.orders_urls[0]}/v1/products?q=hot"
        searches = (self._status("GET", url) for _ in range(CONCURRENT_SEARCHES))
        assert set(await asyncio.gather(*searches)) == {200}

    async def revoke(self) -> None:
        url = f"{self._options.users_urls[0]}/v1/sessions"
        headers = {"X-Forwarded-For": f"198.19.0.{next(self._numbers) % 251}"}
        async with self._session.post(url, json=self._credentials, headers=headers) as response:
            assert response.ok
            tokens = await response.json()
        assert await self._status("DELETE", f"{url}/current", tokens["account_token"]) == 204

        async def is_rejected() -> bool:
            """Ask the process that receives the user service's events, because the other polls only every 5 s."""
            return await self._status("GET", f"{self._options.orders_urls[0]}/v1/carts", tokens["access_token"]) == 401

        await until(is_rejected, RECOVERY_MAX_S, "the revocation", POLL_INTERVAL_S)

    async def pop(self) -> None:
        key = f"list {next(self._numbers)}"
        popped = asyncio.ensure_future(self._consumer.blpop([key], RECOVERY_MAX_S))
        await asyncio.wait([popped], timeout=POLL_INTERVAL_S)  # lets it block
        await self._producer.rpush(key, "job")
        assert await popped

    async def _status(self, method: str, url: str, token: str = "") -> int:
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        async with self._session.request(method, url, headers=headers) as response:
            await response.read()
            return response.status


@asynccontextmanager
async def open_gateway(cluster: Cluster) -> AsyncIterator[Redis]:
    (port,) = free_ports(1)
    arguments = python(CLI_MODULE, "redis", "--listen", f"127.0.0.1:{port}", "--endpoints", cluster.endpoints)
    with Process(cluster.path / f"gateway-{port}.log", arguments) as gateway:
        await patience.until(lambda: gateway.has_logged(str(port)))
        async with Redis(host="127.0.0.1", port=port, socket_timeout=PATIENCE_S) as redis:
            yield redis


async def move_clients_to(cluster: MonitoredCluster, name: str, trade: Trade) -> None:
    """Make one node serve all watches and local reads, by briefly hiding the others from the clients."""
    others = cluster.nodes.keys() - {name}
    await cluster.network.cut(HOLD, [CLIENTS], others)
    await cluster.network.reset([CLIENTS], others)
    await until(trade.is_normal, PATIENCE_S, f"trade through {name}", POLL_INTERVAL_S)
    await cluster.network.heal()
    assert await cluster.metric(name, "kvstore_watches")


async def check_recovery(trade: Trade) -> None:
    recovery_s = await trade.run(OBSERVATION_S)
    assert max(recovery_s.values(), default=0) <= RECOVERY_MAX_S, recovery_s


async def write_steadily(cluster: Cluster, bytes_per_s: int) -> None:
    async with cluster.client() as kv:
        while True:
            await asyncio.gather(kv.put(b"filler", os.urandom(bytes_per_s // 10)), asyncio.sleep(0.1))


async def receive_half_of_the_writes(cluster: MonitoredCluster, name: str, trade: Trade) -> None:
    async def has_alarm() -> bool:
        return f"follower_too_slow:{name}" in await cluster.alarms()

    async def check() -> None:
        await check_recovery(trade)
        assert not await cluster.passes(name, "/readyz")
        await until(has_alarm, PATIENCE_S, "the alarm", POLL_INTERVAL_S)
        code, output, _ = await run_command("health", "--endpoints", cluster.endpoints)
        assert code == 0
        assert f"alarm follower_too_slow:{name}" in output
        assert await cluster.passes(name, "/livez")

    async with slow_links_to(cluster, name, Rule(bytes_per_s=50_000)):
        await run_concurrently(check(), background=[write_steadily(cluster, bytes_per_s=100_000)])


async def fall_far_behind(cluster: MonitoredCluster, name: str, trade: Trade) -> None:
    async with slow_links_to(cluster, name, Rule(delay_s=10.0)):
        await check_recovery(trade)
        assert not await cluster.passes(name, "/readyz")


async def stay_slightly_behind(cluster: MonitoredCluster, name: str, trade: Trade) -> None:
    async with slow_links_to(cluster, name, Rule(delay_s=0.5)):
        await run_concurrently(check_recovery(trade), background=[write_steadily(cluster, bytes_per_s=100)])
        assert await cluster.passes(name, "/readyz")
        assert not await cluster.alarms()


async def fetch_snapshot(cluster: MonitoredCluster, name: str, trade: Trade) -> None:
    """Overflow the log during a partition that is too short to drive the clients away."""

    async def overflow_log() -> None:
        async with kvstore.connect(cluster.nodes[await cluster.leader()].client_address) as kv:
            for _ in range(2 * medium_log.LOG_TAIL_BYTES // (50 * FILLER_BYTES)):
                await asyncio.gather(*(kv.put(b"filler", os.urandom(FILLER_BYTES)) for _ in range(50)))
        await cluster.network.cut_one_way(Rule(bytes_per_s=200_000), cluster.nodes, [name])

    async with slow_links_to(cluster, name, DROP):
        await run_concurrently(overflow_log(), check_recovery(trade))
        assert await cluster.metric(name, "kvstore_snapshot_receiving_bytes")
        assert not await cluster.passes(name, "/readyz")
        assert await cluster.passes(name, "/livez")


FAULTS = (receive_half_of_the_writes, fall_far_behind, stay_slightly_behind, fetch_snapshot)


async def test_shop_recovers_while_one_node_lags(tmp_path: Path) -> None:
    async with open_shop(
        tmp_path, pay_within_minutes=10, seed=1, rates={}, shares_cluster=True, cluster_type=MonitoredCluster,
        node_main=medium_log.__name__,
    ) as shop:  # fmt: skip
        cluster = shop.clusters[Service.ORDERS]
        assert isinstance(cluster, MonitoredCluster)
        await cluster.join_via_proxy("learner", "--learner")
        await cluster.converged()
        staff = await create_staff_account(cluster.endpoints)
        options = Options(
            users_urls=[shop.url("users")], orders_urls=[shop.url("orders 1"), shop.url("orders 2")],
            accounts=5, hot_products=1, stock=10_000,
        )  # fmt: skip
        async with (
            Simulation.open(options, staff) as simulation,
            aiohttp.ClientSession() as session,
            open_gateway(cluster) as producer,
            open_gateway(cluster) as consumer,
        ):
            trade = Trade(simulation, staff, session, producer, consumer)
            for position, fault in itertools.product(range(3), FAULTS):
                leader = await cluster.leader()
                name = [name for name in cluster.nodes if name != leader][position]
                print(f"{name}: {fault.__name__}")
                await move_clients_to(cluster, name, trade)
                await fault(cluster, name, trade)
                await until(cluster.is_ready_without_alarms, PATIENCE_S, f"{name} to catch up", POLL_INTERVAL_S)
        code, output = await command(
            "audit", "--declined-cards=1000", "--endpoints", cluster.endpoints, SANDBOX_AUDIT_OPTION,
            **sandbox_variables(shop.url("psp")),
        )  # fmt: skip
        assert code == 0, output
        assert (shop.unexpected_exits(), shop.logged_exceptions()) == ([], [])


@pytest.mark.parametrize("rule", [HOLD, Rule(delay_s=10.0)], ids=["partitioned", "delayed"])
async def test_client_with_one_address_moves_its_watch(tmp_path: Path, rule: Rule) -> None:
    async with ProxiedCluster(tmp_path) as cluster, cluster.client() as writer:
        leader = await cluster.wait_until_healthy()
        addresses = dict(zip(cluster.nodes, cluster.endpoints.split(","), strict=True))
        follower = next(name for name in cluster.nodes if name != leader)
        async with (
            kvstore.connect(addresses[follower]) as kv,
            kv.watch(b"k") as watch,
            slow_links_to(cluster, follower, rule),
        ):
            recovers_at = time.monotonic() + RECOVERY_MAX_S
            while (remaining_s := recovers_at - time.monotonic()) > -NORMAL_LATENCY_MAX_S:
                await writer.put(b"k", b"")
                await asyncio.wait_for(anext(watch), max(remaining_s, NORMAL_LATENCY_MAX_S))
                await asyncio.sleep(POLL_INTERVAL_S)


@pytest.mark.parametrize(("delay_s", "writers"), [(0.0, 2000), (0.1, 10)], ids=["saturated", "far apart"])
async def test_healthy_cluster_stays_ready(tmp_path: Path, delay_s: float, writers: int) -> None:
    """Only a node that has long been unready raises the alarm, so this need not wait as long as the alarm does."""

    async def write_repeatedly(key: bytes) -> None:
        while time.monotonic() < ends_at:
            await kv.put(key, bytes(100))

    async def check_repeatedly() -> None:
        while time.monotonic() < ends_at:
            assert await cluster.is_ready_without_alarms()
            await asyncio.sleep(POLL_INTERVAL_S)

    cluster = MonitoredCluster(tmp_path)
    async with cluster, cluster.client() as kv:
        await cluster.wait_until_healthy()
        await cluster.network.cut(Rule(delay_s=delay_s), cluster.nodes, cluster.nodes)
        await until(cluster.is_ready_without_alarms, PATIENCE_S, "all nodes to be ready")
        ends_at = time.monotonic() + 3 * LAG_MAX_S
        await run_concurrently(check_repeatedly(), *(write_repeatedly(b"%d" % number) for number in range(writers)))
