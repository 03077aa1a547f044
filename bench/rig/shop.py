"""The shop's programs as real processes on loopback, individually or together as a `Shop`.

Example:

    sandbox = SandboxProcess(path)
    shop = Shop({Service.ORDERS: cluster}, sandbox_variables(sandbox.url))
    shop.add("psp", sandbox)
    shop.add("orders", ServiceProcess("orders", cluster.endpoints, path))
    async with shop:
        shop.kill("orders", "n1 of orders")
        await shop.start("orders", "n1 of orders")
"""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Self, TypeVar

import aiohttp

from bench.rig.cluster import Cluster, free_ports, run_command, until
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process, python
from demo.sandbox import PROVIDERS
from services.shared.store.owners import Service

# The module and the command that run the sandbox provider.
SANDBOX = ("demo", "sandbox-psp")
SANDBOX_AUDIT_OPTION = f"--provider={PROVIDERS[0]}"
# Longer than a cold start on two busy cores, or an election while all processes compete for them.
_READY_TIMEOUT_S = 60.0
_STATUS_TIMEOUT_S = 5.0
_LOGGED_EXCEPTION = re.compile(rb'"exception":"|Traceback \(most recent call last\)')
_LINE_CHARS_MAX = 1500
_P = TypeVar("_P", bound="ShopProcess")


def sandbox_variables(url: str) -> dict[str, str]:
    """Return the environment that points the order service and workers at the sandbox provider at `url`.

    The auditor also needs `SANDBOX_AUDIT_OPTION`.
    """
    return {"PAYMENT_PROVIDERS": PROVIDERS[0], "SANDBOX_PSP_URL": url}


async def command(*arguments: str, stdin: str = "", main: str = "services", **environment: str) -> tuple[int, str]:
    """Run `python -m MAIN …` and return (exit code, stdout + stderr)."""
    code, out, err = await run_command(*arguments, main=main, stdin=stdin.encode(), environment=environment)
    return code, out + err


class ShopProcess(Process):
    """A shop program. As a reusable async context manager, it starts the process and waits until it is ready."""

    def __init__(self, log_path: Path, command: Sequence[str]) -> None:
        super().__init__(log_path, command, environment={"KVSTORE_CLUSTER_FILE": str(log_path.with_name("cluster-id"))})

    async def ready(self) -> None:
        """Wait until the process is ready. Raise AssertionError on exit or timeout."""
        raise NotImplementedError

    async def __aenter__(self) -> Self:
        with ExitStack() as cleanup:
            cleanup.enter_context(self)
            await self.ready()
            cleanup.pop_all()
        return self

    async def __aexit__(self, error_type: object, error: BaseException | None, traceback: object) -> None:
        self.__exit__(error_type, error, traceback)


class HttpProcess(ShopProcess):
    """A server that is ready once the path `wait_for` returns 200. It keeps its port across restarts."""

    def __init__(self, name: str, path: Path, command: Sequence[str], port: int | None, wait_for: str) -> None:
        self.port = free_ports(1)[0] if port is None else port
        self.url = f"http://127.0.0.1:{self.port}"
        self._wait_for = wait_for
        super().__init__(path / f"{name}-{self.port}.log", [*command, "--port", str(self.port)])

    async def ready(self) -> None:
        async def responds() -> bool:
            self.check()
            try:
                async with session.get(f"{self.url}{self._wait_for}") as response:
                    return response.status == 200
            except (aiohttp.ClientError, OSError):
                return False

        async with aiohttp.ClientSession() as session:
            await until(responds, PATIENCE_S, f"{self.url}{self._wait_for} to return 200")


class ServiceProcess(HttpProcess):
    """The HTTP service started by `python -m services NAME`."""

    def __init__(
        self, name: str, endpoints: str, path: Path, *arguments: str, wait_for: str = "/readyz", port: int | None = None
    ) -> None:
        # Clear --orders-url, which defaults to the port of `make run`. Override it to connect the two services.
        users_options = ["--no-second-factor", f"--email-directory={path / 'mail'}", "--orders-url="]
        options = ["--endpoints", endpoints, *(users_options if name == "users" else []), *arguments]
        super().__init__(name, path, python("services", name, *options), port, wait_for)


class SandboxProcess(HttpProcess):
    """The sandbox provider. It stores its data in `path / "psp"`, and sends webhooks to `orders_port` if set."""

    def __init__(self, path: Path, *arguments: str, orders_port: int = 0, port: int | None = None) -> None:
        webhooks = [f"--webhook-url=http://127.0.0.1:{orders_port}/v1/webhooks/sandbox"] if orders_port else []
        options = [f"--data-dir={path / 'psp'}", *webhooks, *arguments]
        super().__init__("sandbox", path, python(*SANDBOX, *options), port, "/readyz")


class WorkerProcess(ShopProcess):
    def __init__(self, endpoints: str, path: Path, *arguments: str, name: str = "worker") -> None:
        super().__init__(path / f"{name}.log", python("services", "worker", "--endpoints", endpoints, *arguments))

    async def ready(self) -> None:
        async def is_working() -> bool:
            return self.has_logged('"working"')

        await until(is_working, PATIENCE_S, "the worker to start")


def node_names(service: Service) -> tuple[str, ...]:
    """Return the names that `Shop` uses for the nodes of a service's cluster."""
    return tuple(f"n{number} of {service}" for number in (1, 2, 3))


class Shop:
    """The shop's programs on already running clusters. `async with` starts them, and kills them on exit.

    `environment` and `directory` apply to every program. `down` names the processes that were killed on purpose and
    have not been restarted.
    """

    def __init__(
        self,
        clusters: Mapping[Service, Cluster],
        environment: Mapping[str, str] | None = None,
        directory: Path | None = None,
    ) -> None:
        self.clusters = clusters
        self.services: dict[str, ShopProcess] = {}
        self.down: set[str] = set()
        self._environment = environment or {}
        self._directory = directory

    def add(self, name: str, process: _P) -> _P:
        process.environment |= self._environment
        process.directory = self._directory
        self.services[name] = process
        return process

    def url(self, name: str) -> str:
        service = self.services[name]
        assert isinstance(service, HttpProcess), name
        return service.url

    async def __aenter__(self) -> Self:
        try:
            for service in [service.start() for service in self.services.values()]:
                await service.ready()
        except BaseException:
            await self.__aexit__(*sys.exc_info())
            raise
        return self

    async def __aexit__(self, error_type: object, error: BaseException | None, traceback: object) -> None:
        for service in self.services.values():
            service.__exit__(error_type, error, traceback)

    def stop(self) -> None:
        with ExitStack() as stack:
            for service in self.services.values():
                stack.callback(service.stop)

    def kill(self, *names: str) -> None:
        """Send SIGKILL to the named programs or nodes, and wait for them to exit."""
        self.down.update(names)
        for name in names:
            self._processes()[name].kill()

    async def start(self, *names: str) -> None:
        """Start the named programs or nodes concurrently, and wait until they are ready.

        Raise AssertionError or TimeoutError if they fail to start.
        """
        self.down.difference_update(names)
        for name in names:
            if name in self.services:
                self.services[name].start()
            else:
                node, service = _parse_node_name(name)
                self.clusters[service].start(node)
        for name in names:
            if name in self.services:
                await asyncio.wait_for(self.services[name].ready(), _READY_TIMEOUT_S)
            else:
                await self.leader(_parse_node_name(name)[1])

    async def leader(self, service: Service) -> str:
        """Return the leader of the highest term known to the service's nodes. Raise AssertionError on timeout."""
        cluster = self.clusters[service]
        leader = ""

        async def has_leader() -> bool:
            nonlocal leader
            running = [name for name, node in cluster.nodes.items() if node.running]
            responses = await asyncio.gather(*(cluster.status(name, timeout_s=_STATUS_TIMEOUT_S) for name in running))
            statuses = [response for response in responses if response is not None]
            term = max((status.term for status in statuses), default=0)
            leader = next((status.name for status in statuses if status.role == "leader" and status.term == term), "")
            return bool(leader)

        await until(has_leader, _READY_TIMEOUT_S, "a leader", poll_s=0.1)
        return f"{leader} of {service}"

    def check(self) -> None:
        for name in self.unexpected_exits():
            self._processes()[name].check()

    def unexpected_exits(self) -> list[str]:
        return sorted({name for name, process in self._processes().items() if not process.running} - self.down)

    def logged_exceptions(self) -> list[str]:
        lines = []
        for name, service in self.services.items():
            with service.log_path.open("rb") as log:
                lines += [
                    f"{name}: {line[:_LINE_CHARS_MAX].decode(errors='replace').strip()}"
                    for line in log
                    if _LOGGED_EXCEPTION.search(line)
                ]
        return lines

    def _processes(self) -> dict[str, Process]:
        clusters = self.clusters.items()
        nodes = {f"{name} of {service}": node for service, cluster in clusters for name, node in cluster.nodes.items()}
        return {**nodes, **self.services}


def _parse_node_name(name: str) -> tuple[str, Service]:
    node, _, service = name.partition(" of ")
    return node, Service(service)
