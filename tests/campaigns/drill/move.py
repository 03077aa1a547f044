"""Moves a shop from one machine to three using the commands in deploy-one-machine.md, then injects failures."""

from __future__ import annotations

import asyncio
import re
import shlex
import shutil
import ssl
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from signal import SIGCONT, SIGSTOP
from time import monotonic
from typing import Any, Final

import aiohttp
import pyrage

from bench.rig.cluster import until
from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from services.admin.own_shop.layout import read_settings
from services.admin.own_shop.server import build_environments
from services.shared.private_files import replace_file
from services.shared.serving.app import OUTAGE_GRACE_S
from tests.campaigns.drill.buyers import Buyers, Customer
from tests.campaigns.drill.leaks import LeakScanner
from tests.campaigns.drill.machines import Machine, Program
from tests.campaigns.drill.servers import DEPLOY_GUIDES, Server, code_blocks, shell

PAGES_PORT, USERS_PORT, ORDERS_PORT = PORTS = 8000, 8001, 8002
_OWNER_EMAIL: Final = "owner@shop.example"
_BANK_DETAILS: Final = "Lamps Ltd, IBAN DE00"
_OVERLAY_CONTENT: Final = "a file of the overlay"


class Move:
    _session: aiohttp.ClientSession

    def __init__(self, path: Path, log: Callable[[str], None]) -> None:
        self._log = log
        self._servers = [Server(number, path) for number in (1, 2, 3)]
        self._balancer = Machine("balancer", 39, path)
        self._workstation = path / "office"
        self._workstation.mkdir()
        self._export_command = ""  # the command that sets KVSTORE_URL on the workstation
        (self._health_path,) = re.findall(r"load balancer request `(.*?)`", DEPLOY_GUIDES)

    async def execute(self) -> None:
        hosts = ",".join(server.address for server in self._servers)
        # Route orders by the storefront's health check, because browsers order through the storefront.
        routes = (f"{USERS_PORT}/{USERS_PORT}={hosts}", f"{ORDERS_PORT}/{PAGES_PORT}={hosts}")
        address = self._balancer.address
        balancer = Program(
            self._balancer, "proxy", "tests.campaigns.drill.proxy", address, *routes, HEALTH_SCHEME="http"
        )
        async with AsyncExitStack() as stack:
            stack.callback(balancer.start().kill)
            for server in self._servers:
                stack.callback(server.kill_all)
            self._session = await stack.enter_async_context(aiohttp.ClientSession())
            urls = f"http://{address}:{USERS_PORT}", f"http://{address}:{ORDERS_PORT}"
            buyers = await stack.enter_async_context(Buyers.open(ssl.create_default_context(), *urls, LeakScanner()))
            await buyers.set_up_shop(_OWNER_EMAIL, await self._open_on_one_machine())
            customer, erased_customer, *others = buyers.customers
            await asyncio.gather(*(buyer.open_account() for buyer in buyers.customers))
            order = await _buy(customer)
            await erased_customer.erase(await erased_customer.account_token())
            await self._move()
            await self._check_moved(customer, order, erased_customer)
            await self._inject_faults(others)
            await self._lose_first_server(customer, order)
            await self._check_audit_and_backup()

    async def _open_on_one_machine(self) -> str:
        """Run `make shop`, and write the files that `deploy/server.sh` derives from it. Return the owner's password."""
        first = self._servers[0]
        directory = first.path / "srv/shop"
        (directory / "overlay/static").mkdir(parents=True)
        (directory / "overlay/static/own.css").write_text(_OVERLAY_CONTENT)
        (directory / "settings.env").write_text(f"BANK_TRANSFER_INSTRUCTIONS='{_BANK_DETAILS}'\n")
        shop = Program(first, "shop", "services", "start", f"--directory={directory}", f"--email={_OWNER_EMAIL}")
        first.units["kvstore-node"] = shop.start()
        first.units["nginx"].start()

        async def is_open() -> bool:
            return shop.has_logged("Your shop is running")

        await until(is_open, PATIENCE_S, "the shop to start on one machine")
        variables = {path.name: path.read_text().strip() for path in directory.glob("data/secrets/[A-Z]*")}
        variables |= read_settings(directory / "settings.env")
        variables |= {"SHOP_URL": "https://shop.example", "SHOP_OVERLAY": "/opt/shop/overlay"}
        for name, environment in build_environments(variables).items():
            environment["KVSTORE_URL"] = (
                f"kvstore://{(directory / 'data/access' / name).read_text().strip()}@127.0.0.1:7421"
            )
            lines = [f"{key}={shlex.quote(value)}\n" for key, value in environment.items()]
            (first.path / f"etc/kvstore/{name}.env").write_text("".join(lines))
        shutil.copytree(directory / "overlay", first.path / "opt/shop/overlay")
        for drop_ins in (ROOT / "deploy/one-machine").glob("*.d"):
            shutil.copytree(drop_ins, first.path / "etc/systemd/system" / drop_ins.name)
        (first.path / "etc/systemd/system/kvstore-backup.service.d/directory.conf").touch()
        (first.path / "var/lib/shop/users").mkdir(parents=True)
        return str(re.findall(r"with the password (\S+)", shop.log())[0])

    async def _run_on_workstation(self, commands: str) -> str:
        return await shell(f"{self._export_command}\n{commands}", self._workstation)

    async def _move(self) -> None:
        first, *joiners = self._servers
        move_node, replace_keys, joiner_settings, join, copy, start = code_blocks("From one machine to three")
        await self._run_on_workstation(*code_blocks("2. Certificates"))
        await first.run(move_node)
        self._export_command = replace_keys.splitlines()[0]
        (secret,) = re.findall(r"join:(.*?)@", await self._run_on_workstation(replace_keys))
        for number, server in enumerate(joiners, 2):
            lines = joiner_settings.replace("n2", f"n{number}").replace("10.0.0.2", f"10.0.0.{number}")
            server.set_variables("node.env", lines.replace("SECRET", secret))
            await server.run(join)
        assert "3 of 3" in await self._run_on_workstation(copy)
        await self._wait_until_healthy(first)
        for server in joiners:
            await server.run(start)
            server.units["nginx"].start()
            await self._wait_until_healthy(server)
        replace_file(self._workstation / "age.key", f"{pyrage.x25519.Identity.generate()}\n".encode())
        write_key = await self._run_on_workstation("kvstore backup --print-write-key age.key")
        joiners[-1].set_variables("backup.env", f"KVSTORE_WRITE_KEYS={write_key}")
        await joiners[-1].run(*code_blocks("Back up"))

    async def _check_moved(self, customer: Customer, order: Any, erased_customer: Customer) -> None:
        for server in self._servers:
            await self._check_order(server, customer, order)
            async with self._session.get(f"http://{server.address}:{PAGES_PORT}/static/own.css") as response:
                assert await response.text() == _OVERLAY_CONTENT, f"the overlay is missing on {server.name}"

            async def lists_erasure(path: Path = server.path / "var/lib/shop/users/erased-accounts") -> bool:
                return path.exists() and str(erased_customer.user_id) in path.read_text()

            await until(lists_erasure, PATIENCE_S, f"{server.name} to list the erased account")
        await customer.sign_in()
        for key in (self._servers[0].path / "srv/shop-old/data/access").glob("[a-z]*"):
            url = f"kvstore://10.0.0.1:7421?ca=ca/ca.pem&secret_file={key}"
            output = await self._run_on_workstation(f"KVSTORE_URL='{url}' kvstore get ready || true")
            assert "unauthenticated" in output, f"the old secret of {key.name} is still valid: {output}"
        self._log("moved the shop from one machine to three, with its orders, accounts, erasures and overlay")

    async def _check_order(self, server: Server, customer: Customer, order: Any) -> None:
        """Check that a machine returns an order's address, which requires the original master key."""
        url = f"http://{server.address}:{ORDERS_PORT}/v1/orders/{order['id']}/contact"
        headers = {"Authorization": f"Bearer {await customer.token()}"}
        async with self._session.get(url, headers=headers) as response:
            assert customer.postal_address["line1"] in (body := await response.text()), f"{server.name} returned {body}"

    async def _inject_faults(self, customers: list[Customer]) -> None:
        """Check that the health check fails on a machine that cannot take orders, and nowhere else."""
        first, faulty, third = self._servers
        orders = faulty.units["kvstore-shop-orders"]

        async def check_avoided(fault: str) -> None:
            started_at = monotonic()
            await self._wait_for_status(503, faulty, PAGES_PORT)
            self._log(f"{fault}: the storefront is unhealthy after {monotonic() - started_at:.1f} s")
            assert [await self._status(server, PAGES_PORT) for server in (first, third)] == [200, 200], fault
            await _buy(customers.pop())

        orders.kill()
        await check_avoided("an order service is dead")
        orders.start()
        await self._wait_until_healthy(faulty)
        orders.signal(SIGSTOP)
        await check_avoided("an order service hangs")
        orders.signal(SIGCONT)
        await self._wait_until_healthy(faulty)
        with faulty.partitioned_from(first, third):
            await check_avoided("a machine is partitioned from the others")
        await self._wait_until_healthy(faulty)

    async def _lose_first_server(self, customer: Customer, order: Any) -> None:
        first, *survivors = self._servers
        await self._run_on_workstation("kvstore transfer-leader n1 --timeout 60")
        first.unplug()
        first.kill_all()
        # Keep polling beyond the grace period, during which the health checks hide an outage.
        deadline_s = monotonic() + 2 * OUTAGE_GRACE_S

        async def stays_healthy() -> bool:
            statuses = {(server.name, port): await self._status(server, port) for server in survivors for port in PORTS}
            assert set(statuses.values()) == {200}, f"a health check failed during the election: {statuses}"
            return monotonic() > deadline_s

        await until(stays_healthy, PATIENCE_S, "the grace period to pass", poll_s=0.2)
        await _buy(customer)
        for server in survivors:
            await self._check_order(server, customer, order)
        self._log("lost the leader's machine: the other two are healthy and still accept orders")

    async def _check_audit_and_backup(self) -> None:
        await self._run_on_workstation("python -m services audit")
        await self._servers[-1].run("systemctl stop kvstore-backup")
        backups = f"$SERVERS/{self._servers[-1].name}/var/lib/kvstore-backup/store"
        await self._run_on_workstation(f"kvstore backup --check {backups} --identity age.key")
        self._log("the moved shop passes the audit, and its new backup is intact")

    async def _status(self, server: Server, port: int) -> int | None:
        """Return the status of the load balancer's check, or None if the service is not listening."""
        try:
            async with self._session.get(f"http://{server.address}:{port}{self._health_path}") as response:
                return response.status
        except aiohttp.ClientConnectionError:
            return None

    async def _wait_until_healthy(self, server: Server) -> None:
        for port in PORTS:
            await self._wait_for_status(200, server, port)

    async def _wait_for_status(self, status: int, server: Server, port: int) -> None:
        async def has_status() -> bool:
            return await self._status(server, port) == status

        await until(has_status, PATIENCE_S, f"{server.name}:{port} to return {status}", poll_s=0.1)


async def _buy(customer: Customer) -> Any:
    """Place an order, wait until a worker has supplied the bank details, and return the order."""
    order = await customer.order()
    await customer.pay(order["id"], {"provider": "bank_transfer"})

    async def can_pay() -> bool:
        return bool((await customer.get("/v1/orders/{}/payments/1", order["id"]))["instructions"] == _BANK_DETAILS)

    await until(can_pay, PATIENCE_S, "the bank details", poll_s=0.1)
    return order
