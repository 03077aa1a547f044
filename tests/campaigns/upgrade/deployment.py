"""A shop with two replicas of each program, any of which can run another release.

Each of two nginx processes serves one replica of every service, as on the machines of deploy-systemd.md. Every
request from outside goes to a random one whose replica is ready. Internal calls go through TCP balancers which, like
Kubernetes Services, leave the open connections of a draining replica alone.
"""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from aiohttp.abc import AbstractResolver, ResolveResult

from bench.common.nginx import run_nginx
from bench.rig.cluster import Cluster, free_ports
from bench.rig.environment import ROOT
from bench.rig.process import Process, python
from bench.rig.shop import SandboxProcess, ServiceProcess, Shop, ShopProcess, WorkerProcess, sandbox_variables
from services.shared.emails.rendering import SHOP_URL
from services.shared.store.owners import Service
from tests.campaigns.drill.proxy import Host, Route

UPGRADE_ORDER: Final = ("orders", "worker", "users", "pages")
DECLINED_CARDS_OPTION: Final = "--declined-cards=1000"  # a few accounts make all payments
_EMAILS: Final = "mail"  # within a machine's directory
_DRAIN_S: Final = 0.5  # the pods' preStop delay, shortened because these balancers react immediately


class Release(NamedTuple):
    """A source tree, and the module that runs its services."""

    name: str
    root: Path
    main: str = "services"

    def install(self, process: Process) -> None:
        """Make a `python -m services` process run this release from its next start."""
        is_storefront = process.command[3] == "pages"
        process.command[:3] = python("bench.crowd.pages" if is_storefront else self.main)  # adds a test card
        process.environment["PYTHONPATH"] = str(self.root)


PREVIOUS: Final = Release("4.0.0", ROOT / "build/previous/4.0.0")
CURRENT: Final = Release("this version", ROOT)
NEXT: Final = Release("the test-only release", ROOT, "tests.support.shop.next_release")


@dataclass
class Replica:
    """One process of a program. `proxy_port` belongs to the nginx in front of it."""

    name: str
    process: ShopProcess
    host: Host
    proxy_port: int
    release: Release = PREVIOUS


class Deployment:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.cluster = Cluster(path)
        self.email_directories: list[Path] = []
        self.replicas: dict[str, list[Replica]] = {program: [] for program in UPGRADE_ORDER}
        self._balancer_ports = dict(zip(("users", "orders"), free_ports(2), strict=True))
        provider = SandboxProcess(path, orders_port=self._balancer_ports["orders"])
        self.shop = Shop({Service.ORDERS: self.cluster}, {**sandbox_variables(provider.url), "SHOP_URL": SHOP_URL})
        self.shop.add("psp", provider)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run a new shop of the previous release during the block."""
        assert (PREVIOUS.root / "services").exists(), f"{PREVIOUS.root} is missing. Run `make verify NAME=upgrade`"
        async with self.cluster, AsyncExitStack() as stack:
            for number, proxy_port in enumerate(free_ports(2), 1):
                directory = self.path / f"machine-{number}"
                directory.mkdir()
                self.email_directories.append(directory / _EMAILS)
                ports = dict(zip(UPGRADE_ORDER, free_ports(len(UPGRADE_ORDER)), strict=True))
                for program, port in ports.items():
                    name = f"{program} {number}"
                    process = self.shop.add(name, self._create_process(program, directory, port))
                    PREVIOUS.install(process)
                    self.replicas[program].append(Replica(name, process, Host("127.0.0.1", port, ""), proxy_port))
                stack.enter_context(run_nginx(directory, proxy_port, ports))
            for program, port in self._balancer_ports.items():
                route = Route([replica.host for replica in self.replicas[program]])
                balancer = await asyncio.start_server(route.accept, "127.0.0.1", port)
                stack.callback(balancer.close)
            async with self.shop:
                yield

    def _create_process(self, program: str, directory: Path, port: int) -> ShopProcess:
        if program == "worker":
            return WorkerProcess(self.cluster.endpoints, directory)
        users_url = f"--users-url=http://127.0.0.1:{self._balancer_ports['users']}"
        orders_url = f"--orders-url=http://127.0.0.1:{self._balancer_ports['orders']}"
        email_directory = f"--email-directory={directory / _EMAILS}"
        # A few visitors stand for many, so they would exceed the limits for one customer.
        options = {
            "users": [orders_url],
            "orders": [users_url, email_directory, DECLINED_CARDS_OPTION, "--customer-kib-per-day=0"],
            "pages": [users_url, orders_url, f"--public-url={SHOP_URL}"],
        }[program]
        options += ["--requests-per-minute=0", "--trusted-proxy=127.0.0.1"]
        return ServiceProcess(program, self.cluster.endpoints, directory, *options, port=port)

    def choose_replica(self, program: str) -> Replica:
        return random.choice([replica for replica in self.replicas[program] if replica.host.is_ready])

    async def replace(self, replica: Replica, release: Release) -> None:
        """Drain and stop a replica, start `release` in its place, and route requests to it once it is ready."""
        self.shop.check()
        replica.host.is_ready = False
        await asyncio.sleep(_DRAIN_S)
        code = await replica.process.terminate()
        assert code == 0, f"{replica.name} exited with code {code}"
        release.install(replica.process)
        replica.release = release
        await self.shop.start(replica.name)
        replica.host.is_ready = True


class ProxyResolver(AbstractResolver):
    """Resolves a name such as orders.shop.example to an nginx whose replica of that service is ready."""

    def __init__(self, deployment: Deployment) -> None:
        self._deployment = deployment

    async def resolve(self, host: str, port: int = 0, family: int = socket.AF_INET) -> list[ResolveResult]:
        port = self._deployment.choose_replica(host.partition(".")[0]).proxy_port
        return [ResolveResult(hostname=host, host="127.0.0.1", port=port, family=socket.AF_INET, proto=0, flags=0)]

    async def close(self) -> None:
        pass
