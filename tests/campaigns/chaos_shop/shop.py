"""The shop under test: one cluster per service, the user service, and an order service and a worker per machine."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from bench.rig.cluster import CLI_MODULE, Cluster, Main, free_ports
from bench.rig.shop import SandboxProcess, ServiceProcess, Shop, WorkerProcess
from demo import sandbox
from services.shared.emails.rendering import SHOP_URL
from services.shared.store.owners import Service
from tests.campaigns.runner import run_concurrently

PROCESSES = {Service.USERS: ("users",), Service.ORDERS: ("orders 1", "orders 2", "worker 1", "worker 2")}
PROVIDERS = (*sandbox.PROVIDERS, "bank_transfer", "cash_on_delivery", "store_credit")


@asynccontextmanager
async def open_shop(
    path: Path,
    *,
    pay_within_minutes: float,
    seed: int,
    rates: dict[str, float],
    shares_cluster: bool = False,
    machines: int = 2,
    cluster_type: type[Cluster] = Cluster,
    node_main: Main = CLI_MODULE,
    email_url: str = "",
    extra_providers: Sequence[str] = (),
    environment: Mapping[str, str] | None = None,
) -> AsyncIterator[Shop]:
    """Start all processes. `rates` are the sandbox provider's failure rates, which persist across restarts."""
    paths = {service: path / service for service in Service}  # each service keeps its cluster file here
    for directory in paths.values():
        directory.mkdir()
    clusters = {service: cluster_type(paths[service], main=node_main) for service in Service}
    if shares_cluster:
        clusters[Service.USERS] = clusters[Service.ORDERS]
    async with AsyncExitStack() as stack:
        await run_concurrently(*map(stack.enter_async_context, set(clusters.values())))
        users_port, orders_port, psp_port, *other_ports = free_ports(2 + machines)
        failures = [f"--failure={kind}={rate}" for kind, rate in rates.items()]
        psp = SandboxProcess(path, f"--seed={seed}", *failures, orders_port=orders_port, port=psp_port)
        # The shoppers share a few accounts, and would exhaust their daily allowance.
        no_quota_option = "--customer-kib-per-day=0"
        users = ServiceProcess(
            "users", clusters[Service.USERS].endpoints, paths[Service.USERS], "--trusted-proxy=127.0.0.1",
            f"--orders-url=http://127.0.0.1:{orders_port}", f"--erased-list={path / 'erased'}", no_quota_option,
            "--store-credit", f"--credit-per-day={10**12}", port=users_port,
        )  # fmt: skip
        providers = [f"--provider={name}" for name in (*PROVIDERS, *extra_providers)]
        orders_args = (clusters[Service.ORDERS].endpoints, paths[Service.ORDERS])
        options = [
            *providers,
            f"--pay-within-minutes={pay_within_minutes}",
            f"--users-url={users.url}",
            no_quota_option,
        ]
        options.append("--declined-cards=1000")  # each account carries the open payments of many shoppers
        variables = {
            "BANK_TRANSFER_INSTRUCTIONS": "IBAN DE00 1234",
            "STORE_CREDIT_URL": users.url,
            "SANDBOX_PSP_URL": psp.url,
        }
        shop = Shop(clusters, {**variables, "MAIL_URL": email_url, "SHOP_URL": SHOP_URL, **(environment or {})})
        shop.add("psp", psp)
        shop.add("users", users)
        for number, port in enumerate((orders_port, *other_ports), start=1):
            shop.add(f"orders {number}", ServiceProcess("orders", *orders_args, *options, port=port))
            shop.add(f"worker {number}", WorkerProcess(*orders_args, *providers, name=f"worker-{number}"))
        yield await stack.enter_async_context(shop)
