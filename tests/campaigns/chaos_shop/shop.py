"""All processes of a shop on loopback, and functions to kill and start them."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from services.shared.emails.writing import SHOP_URL
from services.shared.store.owners import Service
from tests.campaigns.runner import together
from tests.support.rig.cluster import ClusterProcesses, free_ports, until
from tests.support.shop.processes import Process, ServiceProcess, WorkerProcess

# Longer than a cold start on two busy cores, or an election while all processes compete for them.
READY_S = 60.0
_STATUS_S = 5.0
_NEVER_IN_A_LOG = re.compile(rb'"exception":"|Traceback \(most recent call last\)')
_LINE_CHARS = 1500
# The names of the processes of each service.
PROCESSES = {Service.USERS: ("users",), Service.ORDERS: ("orders 1", "orders 2", "worker 1", "worker 2")}


def nodes_of(service: Service) -> tuple[str, ...]:
    """Return the names of the nodes of a service's cluster."""
    return tuple(f"n{number} of {service}" for number in (1, 2, 3))


PROVIDERS = ("sandbox", "sandbox_page", "sandbox_qr", "bank_transfer", "cash_on_delivery", "store_credit")


class Shop:
    """`async with Shop.open(path, …) as shop` starts the processes. `clusters` has the cluster of each service.
    `services` maps the names that `kills.py` uses to the processes."""

    def __init__(self, clusters: dict[Service, ClusterProcesses], services: dict[str, Process]) -> None:
        self.clusters = clusters
        self.services = services
        self.down: set[str] = set()
        """Processes that were killed and must not run now."""

    @classmethod
    @asynccontextmanager
    async def open(
        cls,
        path: Path,
        *,
        pay_within_minutes: float,
        seed: int,
        rates: dict[str, float],
        shares_cluster: bool = False,
        mail_url: str = "",
        more_providers: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
    ) -> AsyncIterator[Shop]:
        """`rates`: the provider's failures from its first start on, also after every restart. `environment`:
        further variables for the services."""
        paths = {service: path / service for service in Service}  # each service remembers its cluster there
        for directory in paths.values():
            directory.mkdir()
        clusters = {service: ClusterProcesses(paths[service]) for service in Service}
        if shares_cluster:
            clusters[Service.USERS] = clusters[Service.ORDERS]
        async with AsyncExitStack() as stack:
            await together(*map(stack.enter_async_context, set(clusters.values())))
            users_port, orders_port, other_port, psp_port = free_ports(4)
            failures = [f"--failure={kind}={rate}" for kind, rate in rates.items()]
            psp = ServiceProcess(
                "sandbox-psp", None, path, f"--seed={seed}", f"--data-dir={path / 'psp'}",
                f"--webhook-url=http://127.0.0.1:{orders_port}/v1/webhooks/sandbox", *failures, port=psp_port,
            )  # fmt: skip
            # All simulated customers share a few accounts, which would use up their allowance.
            unlimited = "--customer-kib-per-day=0"
            users = ServiceProcess(
                "users", clusters[Service.USERS].endpoints, paths[Service.USERS], "--trusted-proxy=127.0.0.1",
                f"--orders-url=http://127.0.0.1:{orders_port}", f"--erased-list={path / 'erased'}", unlimited,
                "--store-credit", f"--credit-per-day={10**12}", port=users_port,
            )  # fmt: skip
            providers = [f"--psp-url={psp.url}", *(f"--provider={name}" for name in (*PROVIDERS, *more_providers))]
            of_orders = (clusters[Service.ORDERS].endpoints, paths[Service.ORDERS])
            options = [*providers, f"--pay-within-minutes={pay_within_minutes}", f"--users-url={users.url}", unlimited]
            options.append("--declined-cards=1000")  # an account has the open payments of many customers
            services: dict[str, Process] = {
                "psp": psp,
                "users": users,
                "orders 1": ServiceProcess("orders", *of_orders, *options, port=orders_port),
                "orders 2": ServiceProcess("orders", *of_orders, *options, port=other_port),
                "worker 1": WorkerProcess(*of_orders, *providers, name="worker-1"),
                "worker 2": WorkerProcess(*of_orders, *providers, name="worker-2"),
            }
            for process in services.values():
                process.environment = {"BANK_TRANSFER_INSTRUCTIONS": "IBAN DE00 1234", "STORE_CREDIT_URL": users.url}
                process.environment |= {"MAIL_URL": mail_url, "SHOP_URL": SHOP_URL, **(environment or {})}
            await together(*map(stack.enter_async_context, services.values()))
            yield cls(clusters, services)

    def url(self, name: str) -> str:
        service = self.services[name]
        assert isinstance(service, ServiceProcess), name
        return service.url

    def kill(self, *names: str) -> None:
        """Kill processes (SIGKILL), and wait until they are gone."""
        self.down.update(names)
        for name in names:
            if name in self.services:
                self.services[name].kill()
            else:
                node, service = _node(name)
                self.clusters[service].kill(node)

    async def start(self, *names: str) -> None:
        """Start killed processes together, and wait until they do their work. Raises AssertionError if they do not."""
        await together(*map(self._start, names))

    async def _start(self, name: str) -> None:
        self.down.discard(name)
        if name in self.services:
            self.services[name].start()
            async with asyncio.timeout(READY_S):
                while not await _is_ready(self.services[name]):
                    pass
        else:
            node, service = _node(name)
            self.clusters[service].start(node)
            await self.leader(service)

    async def leader(self, service: Service) -> str:
        """Return the node that leads in the newest term that any node of this service knows. Raises AssertionError if
        there is none."""
        cluster, found = self.clusters[service], ""

        async def is_known() -> bool:
            nonlocal found
            running = [name for name, node in cluster.nodes.items() if node.running]
            answers = await asyncio.gather(*(cluster.status(name, timeout_s=_STATUS_S) for name in running))
            looks = [answer for answer in answers if answer is not None]
            term = max((look.term for look in looks), default=0)
            found = next((look.name for look in looks if look.role == "leader" and look.term == term), "")
            return bool(found)

        await until(is_known, READY_S, "a leader", poll_s=0.1)
        return f"{found} of {service}"

    def fallen(self) -> list[str]:
        """Return the processes that ended by themselves."""
        nodes = {
            f"{name} of {service}": node for service in Service for name, node in self.clusters[service].nodes.items()
        }
        return sorted({name for name, one in (nodes | self.services).items() if not one.running} - self.down)

    def outcries(self) -> list[str]:
        """Return the lines of the services' logs with unexpected exceptions."""
        found = []
        for name, service in self.services.items():
            with service.log_path.open("rb") as log:
                found += [
                    f"{name}: {line[:_LINE_CHARS].decode(errors='replace').strip()}"
                    for line in log
                    if _NEVER_IN_A_LOG.search(line)
                ]
        return found


def _node(name: str) -> tuple[str, Service]:
    node, _, service = name.partition(" of ")
    return node, Service(service)


async def _is_ready(service: Process) -> bool:
    """Return whether the service is ready. False if it needs longer than usual. Raises
    AssertionError if it has ended."""
    try:
        await service.ready()
    except AssertionError:
        if not service.running:
            raise
        return False
    return True
