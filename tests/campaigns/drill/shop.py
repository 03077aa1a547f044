"""The drill's deployment, and the operational procedures from docs/operate/deploy-systemd.md.

The order cluster runs on n1, n2 and n3. The user cluster is the single node u1, with its own CA. n1 and n2 also run
both services, behind one proxy. The worker shares a machine with the sandbox payment provider, which does not support
TLS. That machine can reach only the proxy, so the provider connects to the shop as customers do, and the worker reaches
only n1, which is usually not the leader.

Each program receives only its own secrets and access key. The worker authenticates with a certificate, and the others
with secrets.
"""

from __future__ import annotations

import asyncio
import secrets
import shutil
import socket
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final

import aiohttp
import msgspec
from prometheus_client.parser import text_string_to_metric_families

import kvstore
from bench.rig.cluster import CLI_MODULE, run_command, until
from bench.rig.environment import working_directory
from bench.rig.patience import PATIENCE_S
from bench.rig.shop import SANDBOX, SANDBOX_AUDIT_OPTION, sandbox_variables
from services.shared.store.owners import Service
from tests.campaigns.drill.leaks import LeakScanner
from tests.campaigns.drill.machines import Machine, Program
from tests.campaigns.drill.versions import VERSION_MARKER

PEER_PORT = 7411
CLIENT_PORT = 7421
HTTP_PORT = 7441
USERS_CLIENT_PORT: Final = 7422  # both clusters are behind the proxy, so their ports must differ
USERS_PORT = 8001
ORDERS_PORT = 8002
USERS_METRICS_PORT = 8005
ORDERS_METRICS_PORT = 8006
STAFF_EMAIL: Final = "drill-staff@shop.example"
ADMIN_KEY: Final = "ops"
# The access keys that authenticate with a secret.
_ACCESS_KEYS: Final = {Service.USERS: ("users", "audit", "backup"), Service.ORDERS: ("orders", "audit", "backup")}
_PROVIDER_SECRETS: Final = ("SANDBOX_PSP_API_KEY", "SANDBOX_PSP_WEBHOOK_SECRETS")
_PROGRAM_SECRETS: Final = {
    "node": ("KVSTORE_CLUSTER_TOKEN",),
    "users": ("USERS_MASTER_KEY", "USERS_EVENTS_SECRET"),
    "orders": ("ORDERS_MASTER_KEY", "USERS_EVENTS_SECRET", *_PROVIDER_SECRETS),
    "worker": ("ORDERS_MASTER_KEY", *_PROVIDER_SECRETS),
    "sandbox-psp": _PROVIDER_SECRETS,
    "proxy": (),
}
_PORTS: Final = {Service.USERS: USERS_PORT, Service.ORDERS: ORDERS_PORT}
# systemd's restart delay in kvstore-node.service.
_RESTART_DELAY_S: Final = 5.0
_HTTP_TIMEOUT: Final = aiohttp.ClientTimeout(5.0)  # per attempt


class Deployment:
    """Use as `async with Deployment.open(path, scanner) as shop`. `stores` holds an admin client per cluster."""

    def __init__(self, path: Path, scanner: LeakScanner) -> None:
        self.path = path
        self.workstation = path / "office"
        """The operator's directory, which contains the CA's private key."""
        self.credential_dirs = {Service.ORDERS: self.workstation, Service.USERS: self.workstation / "of-users"}
        """Each cluster's CA and access keys. The order cluster's CA also issues the shop's certificate."""
        for directory in self.credential_dirs.values():
            (directory / "keys").mkdir(mode=0o700, parents=True)
        self.nodes = {f"n{number}": Machine(f"n{number}", number, path) for number in (1, 2, 3)}
        """The order cluster's machines, by node name."""
        self.u1 = Machine("u1", 5, path)
        self.service_hosts = [self.nodes["n1"], self.nodes["n2"]]
        self.spare = Machine("spare", 4, path)
        self.proxy = Machine("proxy", 10, path)
        self.worker_host = Machine("back", 11, path, reaches=self.proxy)
        self.programs: dict[str, Program] = {}
        self.versions = dict.fromkeys(Service, working_directory())
        """The directory from which each service starts."""
        self.stores: dict[Service, kvstore.Client] = {}
        self.secrets = {
            name: secrets.token_hex(32)
            for name in (
                "KVSTORE_CLUSTER_TOKEN", "USERS_MASTER_KEY", "ORDERS_MASTER_KEY", "USERS_EVENTS_SECRET",
                "SANDBOX_PSP_API_KEY", "SANDBOX_PSP_WEBHOOK_SECRETS",
                "STAFF_PASSWORD", "SEED_PASSWORD",
            )
        }  # fmt: skip
        self._scanner = scanner
        scanner.add("email", STAFF_EMAIL)
        for name, secret in self.secrets.items():
            scanner.add(name, secret)

    @classmethod
    @asynccontextmanager
    async def open(cls, path: Path, scanner: LeakScanner) -> AsyncIterator[Deployment]:
        shop = cls(path, scanner)
        async with AsyncExitStack() as stack:
            stack.callback(shop.kill_all)
            await shop._bootstrap_certificates()
            await shop._start_store()
            for service in Service:
                client = kvstore.connect(shop.store_url(ADMIN_KEY, cluster=service), timeout_s=PATIENCE_S)
                shop.stores[service] = await stack.enter_async_context(client)
            await shop._start_services()
            yield shop

    def kill_all(self) -> None:
        for program in self.programs.values():
            program.kill()

    # --- commands -----------------------------------------------------------------------------------------------------

    @property
    def ca(self) -> str:
        return str(self.workstation / "ca.pem")

    @property
    def tls(self) -> ssl.SSLContext:
        """The customers' TLS context, which trusts only the shop's CA."""
        return ssl.create_default_context(cafile=self.ca)

    def store_url(self, name: str, *machines: Machine, cluster: Service = Service.ORDERS) -> str:
        """Return the URL of `cluster` for the access key `name`. `machines` overrides the endpoints."""
        credentials = (
            f"certificate={self.workstation}/worker.pem"
            if name == "worker"
            else f"secret_file={self._key_file(name, cluster)}"
        )
        if name in ("worker", "audit"):  # node certificates do not include the proxy's address
            machines = (self.proxy,)
            credentials = f"{credentials}&server_name=kvstore"
        nodes, port = (
            ([self.u1], USERS_CLIENT_PORT) if cluster is Service.USERS else (list(self.nodes.values()), CLIENT_PORT)
        )
        addresses = ",".join(f"{machine.address}:{port}" for machine in machines or nodes)
        return f"kvstore://{addresses}?ca={self.credential_dirs[cluster]}/ca.pem&{credentials}"

    def _key_file(self, name: str, cluster: Service = Service.ORDERS) -> Path:
        return self.credential_dirs[cluster] / "keys" / name

    def _write_key(self, name: str, secret: str, cluster: Service = Service.ORDERS) -> None:
        path = self._key_file(name, cluster)
        path.touch(0o600)
        path.write_text(f"{name}:{secret}\n")
        self._scanner.add("access key", secret)

    async def command(
        self, *arguments: str, key: str = ADMIN_KEY, cluster: Service = Service.ORDERS, main: str = CLI_MODULE,
        wrapper: Sequence[str] = (), **environment: str,
    ) -> str:  # fmt: skip
        """Run a command against `cluster` as `key` and return its output. Raises AssertionError if it fails."""
        environment |= {**self.secrets, "KVSTORE_URL": self.store_url(key, cluster=cluster)}
        code, out, error = await run_command(*arguments, environment=environment, main=main, wrapper=wrapper)
        assert code == 0, f"{' '.join(arguments)}: {error or out}"
        return out

    def start(self, machine: Machine, name: str, module: str, *arguments: str, **environment: str) -> Program:
        variables = {secret: self.secrets[secret] for secret in _PROGRAM_SECRETS[name]}
        if name in ("orders", "worker"):
            variables |= sandbox_variables("http://127.0.0.1:8003")
        program = Program(machine, name, module, *arguments, **variables, **environment)
        if name in _PORTS:
            program.directory = self.versions[Service(name)]
        self.programs[f"{name} on {machine.name}"] = program
        return program.start()

    # --- certificates -------------------------------------------------------------------------------------------------

    async def _bootstrap_certificates(self) -> None:
        for service, directory in self.credential_dirs.items():
            self._write_key(ADMIN_KEY, secrets.token_urlsafe(32), service)
            await self.command("certs", "init", "--certs", str(directory))
        await self.issue_certificates()

    async def issue_certificates(self) -> None:
        """Issue or renew all certificates, and copy them to their machines."""
        await asyncio.gather(
            self.command("certs", "client", "worker", "--certs", str(self.workstation)),
            self._issue_certificate("server", "shop", self.proxy.address, *self.service_hosts),
            self._issue_certificate("node", "u1", self.u1.address, self.u1, cluster=Service.USERS),
            *(self._issue_certificate("node", name, machine.address, machine) for name, machine in self.nodes.items()),
        )

    async def _issue_certificate(
        self, kind: str, name: str, address: str, *machines: Machine, cluster: Service = Service.ORDERS
    ) -> None:
        addresses = {address, *(machine.address for machine in machines)}
        options = [f"--address={address}" for address in addresses]
        await self.command("certs", kind, name, "--certs", str(self.credential_dirs[cluster]), *options)
        for machine in machines:
            for file in (f"{name}.pem", f"{name}.key", *(["ca.pem"] if kind == "node" else [])):
                shutil.copy(self.credential_dirs[cluster] / file, machine.certs)

    async def wait_for_new_certificates(self) -> None:
        """Wait until every port serves the certificate that is currently on disk."""
        node_ports = (PEER_PORT, CLIENT_PORT, HTTP_PORT)
        shop_ports = (USERS_PORT, ORDERS_PORT, USERS_METRICS_PORT, ORDERS_METRICS_PORT)
        ports = [(machine, port, name) for name, machine in self.nodes.items() for port in node_ports]
        ports += [(self.u1, port, "u1") for port in (PEER_PORT, USERS_CLIENT_PORT, HTTP_PORT)]
        ports += [(machine, port, "shop") for machine in self.service_hosts for port in shop_ports]

        async def is_current(machine: Machine, port: int, name: str) -> bool:
            served = await asyncio.to_thread(ssl.get_server_certificate, (machine.address, port), timeout=PATIENCE_S)
            return served.split() == (machine.certs / f"{name}.pem").read_text().split()

        for endpoint in ports:
            await until(lambda endpoint=endpoint: is_current(*endpoint), PATIENCE_S, f"a new certificate on {endpoint}")

    # --- the store ----------------------------------------------------------------------------------------------------

    async def _start_store(self) -> None:
        peers = ",".join(format_peer(name, machine) for name, machine in self.nodes.items())
        for name, machine in self.nodes.items():
            self._start_node(machine, name, "serve", "--peers", peers, "--admin-key", str(self._key_file(ADMIN_KEY)))
        admin = ("--admin-key", str(self._key_file(ADMIN_KEY, Service.USERS)))
        single_peer = ("--peers", format_peer("u1", self.u1, USERS_CLIENT_PORT))
        self._start_node(self.u1, "u1", "serve", *single_peer, *admin, port=USERS_CLIENT_PORT)
        await asyncio.gather(
            *(self.command("health", "--timeout", str(PATIENCE_S), cluster=service) for service in Service)
        )

    def _start_node(
        self, machine: Machine, name: str, *arguments: str, port: int = CLIENT_PORT, **environment: str
    ) -> Program:
        """Start a node with the options of kvstore-node.service."""
        return self.start(
            machine, "node", CLI_MODULE, *arguments, "--name", name, "--data-dir", str(machine.path / "data"),
            "--certs", str(machine.certs), "--listen", f"{machine.address}:{PEER_PORT}",
            "--client-listen", f"{machine.address}:{port}", "--http-listen", f"{machine.address}:{HTTP_PORT}",
            **environment,
        )  # fmt: skip

    async def kill_leader(self) -> str:
        """Kill the leader, restart it after systemd's delay, and return its name once it is ready."""
        leader = (await self.stores[Service.ORDERS].status()).leader
        machine = self.nodes[leader]
        node = self.programs[f"node on {machine.name}"]
        node.kill()
        await asyncio.sleep(_RESTART_DELAY_S)
        node.start()
        await self.wait_for_node(machine)
        return leader

    async def wait_for_node(self, machine: Machine) -> None:
        await self.wait_for_url(f"https://{machine.address}:{HTTP_PORT}/readyz")

    async def replace_machine(self) -> None:
        """Make n2 the leader, destroy its machine, and move its node and services to the spare."""
        lost_machine = self.nodes["n2"]
        await self.command("transfer-leader", "n2")
        lost_machine.unplug()
        for name in ("node", "users", "orders"):
            self.programs[f"{name} on {lost_machine.name}"].kill()

        async def has_new_leader() -> bool:
            return (await self.stores[Service.ORDERS].status()).leader not in ("", "n2")

        # Otherwise the removal would be forwarded to the lost leader, and its outcome would be unknown.
        await until(has_new_leader, PATIENCE_S, "a new leader")
        await self.command("member", "remove", "n2", "--timeout", str(PATIENCE_S))
        await self.command("certs", "revoke", "n2", "--certs", str(self.workstation))
        join_key = msgspec.json.decode(await self.command("access", "add", "join", "--admin", "--output", "json"))
        self._write_key("join", join_key["secret"])
        join_url = self.store_url("join", self.nodes["n1"], self.nodes["n3"])
        self.nodes["n2"], self.service_hosts = self.spare, [self.service_hosts[0], self.spare]
        await self._issue_certificate("node", "n2", self.spare.address, self.spare)
        await self._issue_certificate("server", "shop", self.proxy.address, *self.service_hosts)
        node = self._start_node(self.spare, "n2", "join", KVSTORE_URL=join_url)
        await until(lambda: _has_logged(node, "joined"), PATIENCE_S, "the new node to join")
        await self.command("access", "remove", "join")
        await self._check_certificate_revoked(lost_machine)
        await self.wait_for_node(self.spare)
        self._start_shop(self.spare)
        await self._wait_for_services(self.spare)

    async def _check_certificate_revoked(self, lost_machine: Machine) -> None:
        """Check that the lost machine's certificate is rejected, even though a new member reuses its name."""
        context = self.tls
        context.load_cert_chain(lost_machine.certs / "n2.pem", lost_machine.certs / "n2.key")
        for port, code in ((PEER_PORT, b"certificate_revoked"), (CLIENT_PORT, b"certificate_wrong_purpose")):
            reader, writer = await asyncio.open_connection(self.nodes["n1"].address, port, ssl=context)
            response = await asyncio.wait_for(reader.read(4096), PATIENCE_S)
            writer.transport.abort()
            assert code in response, f"unexpected response to a revoked certificate on port {port}: {response!r}"

    # --- the shop -----------------------------------------------------------------------------------------------------

    async def _start_services(self) -> None:
        for service, names in _ACCESS_KEYS.items():
            keys = str(self._key_file(ADMIN_KEY, service).parent)
            await self.command("access", *names, "--secrets", keys, cluster=service, main="services")
            for name in names:
                self._scanner.add("access key", self._key_file(name, service).read_text().strip().partition(":")[2])
        await self.command("access", "worker", main="services")
        hosts = ",".join(machine.address for machine in (*self.service_hosts, self.spare))
        routes = [f"{USERS_PORT}/{USERS_PORT}={hosts}", f"{ORDERS_PORT}/{ORDERS_PORT}={hosts}"]
        routes += [
            f"{CLIENT_PORT}/{HTTP_PORT}={self.nodes['n1'].address}",
            f"{USERS_CLIENT_PORT}/{HTTP_PORT}={self.u1.address}",
        ]
        self.start(self.proxy, "proxy", "tests.campaigns.drill.proxy", self.proxy.address, *routes)
        self.start(
            self.worker_host, "sandbox-psp", *SANDBOX, "--data-dir", str(self.worker_host.path / "psp"),
            "--webhook-url", f"{self.orders_url}/v1/webhooks/sandbox", SSL_CERT_FILE=self.ca,
        )  # fmt: skip
        self.start(self.worker_host, "worker", "services", "worker", KVSTORE_URL=self.store_url("worker"))
        for machine in self.service_hosts:
            self._start_shop(machine)
        for machine in self.service_hosts:
            await self._wait_for_services(machine)
        admin = ("create-staff", "--email", STAFF_EMAIL, "--role", "admin")
        await self.command(*admin, key="users", cluster=Service.USERS, main="services")

    def _start_shop(self, machine: Machine) -> None:
        self._start_users(machine, self.store_url("users", cluster=Service.USERS), self.orders_url)
        self._start_service(
            machine,
            "orders",
            ORDERS_PORT,
            ORDERS_METRICS_PORT,
            self.store_url("orders"),
            f"--users-url={self.users_url}",
        )

    def _start_users(self, machine: Machine, url: str, orders_url: str) -> Program:
        files = ("--email-directory", str(machine.path / "mail"), "--erased-list", str(machine.path / "erased"))
        return self._start_service(
            machine, "users", USERS_PORT, USERS_METRICS_PORT, url, f"--orders-url={orders_url}", *files
        )

    def _start_service(
        self, machine: Machine, name: str, port: int, metrics_port: int, url: str, *options: str
    ) -> Program:
        return self.start(
            machine, name, f"services.{name}", "--host", machine.address, "--port", str(port),
            "--certificate", str(machine.certs / "shop.pem"), "--trusted-proxy", self.proxy.address,
            "--metrics-host", machine.address, "--metrics-port", str(metrics_port), *options, KVSTORE_URL=url,
            SSL_CERT_FILE=self.ca,
        )  # fmt: skip

    @property
    def users_url(self) -> str:
        return f"https://{self.proxy.address}:{USERS_PORT}"

    @property
    def orders_url(self) -> str:
        return f"https://{self.proxy.address}:{ORDERS_PORT}"

    async def _wait_for_services(self, machine: Machine) -> None:
        for port in (USERS_PORT, ORDERS_PORT):
            await self.wait_for_url(f"https://{machine.address}:{port}/readyz")

    async def rotate_key(self) -> None:
        """Rotate the order service's secret without restarting anything, and check that the old one is rejected."""
        old_key_file = Path(shutil.copy(self._key_file("orders"), self._key_file("old")))
        new_key = msgspec.json.decode(await self.command("access", "rotate", "orders", "--output", "json"))
        self._write_key("orders", new_key["secret"])
        await self.command("access", "rotate", "orders", "--finish")
        code = ""
        try:
            async with kvstore.connect(self.store_url(old_key_file.name)) as client:
                await client.get(b"orders/order/")
        except kvstore.KvError as error:
            code = error.code
        assert code == "unauthenticated", f"expected the old secret to fail with 'unauthenticated', got {code!r}"

    # --- single-service operations ------------------------------------------------------------------------------------

    def _service_programs(self, service: Service) -> list[tuple[Program, str]]:
        """Return a service's programs with their URLs. The worker's URL is empty."""
        programs = [
            (self.programs[f"{service} on {machine.name}"], f"https://{machine.address}:{_PORTS[service]}")
            for machine in self.service_hosts
        ]
        return [*programs, (self.programs["worker on back"], "")] if service is Service.ORDERS else programs

    async def upgrade(self, service: Service, version: Path, check: Callable[[], Awaitable[object]]) -> None:
        """Perform a rolling upgrade of one service, and assert that nothing else is affected.

        `check` is called while each program is down, and again after it restarts.
        """
        upgraded = [program for program, _ in self._service_programs(service)]
        others = [program for program in self.programs.values() if program.running and program not in upgraded]
        await self.command("access", service, cluster=service, main="services")
        self.versions[service] = version
        for program, url in self._service_programs(service):
            assert await program.terminate() == 0, f"unclean exit, see {program.log_path}"
            await check()
            program.directory = version
            program.start()
            if url:
                await self.wait_for_url(f"{url}/readyz")
            await check()
        await self.command("access", service, "--drop-old", cluster=service, main="services")
        assert all(program.running for program in upgraded), f"a process of the {service} service has exited"
        exited = [str(program.log_path) for program in others if not program.running]
        assert not exited, f"unrelated processes exited during the upgrade: {exited}"
        for deployed in Service:
            for url in (url for _, url in self._service_programs(deployed) if url):
                title = msgspec.json.decode(await self._fetch(f"{url}/openapi.json"))["info"]["title"]
                assert (VERSION_MARKER in title) == (self.versions[deployed] == version), (
                    f"{url} has the wrong version: {title}"
                )

    async def stop_users(self) -> None:
        await asyncio.gather(*(program.terminate() for program, _ in self._service_programs(Service.USERS)))

    async def start_users(self) -> None:
        self.programs["node on u1"].start()
        for program, _ in self._service_programs(Service.USERS):
            program.start()
        for _, url in self._service_programs(Service.USERS):
            await self.wait_for_url(f"{url}/readyz")
        await self.wait_for_url(f"{self.users_url}/readyz")

    async def requests_to_users(self) -> Counter[str]:
        """Return the user service's request counts by path."""
        urls = [f"https://{machine.address}:{USERS_METRICS_PORT}" for machine in self.service_hosts]
        return await self._sum_metric(urls, "http_request_seconds_count", "path")

    async def requests_to_u1(self) -> Counter[str]:
        """Return the user cluster's request counts by kind."""
        return await self._sum_metric([f"https://{self.u1.address}:{HTTP_PORT}"], "kvstore_requests_total", "kind")

    async def _sum_metric(self, urls: list[str], metric: str, label: str) -> Counter[str]:
        counts: Counter[str] = Counter()
        for url in urls:
            text = (await self._fetch(f"{url}/metrics")).decode()
            families = text_string_to_metric_families(text)
            samples = [sample for family in families for sample in family.samples if sample.name == metric]
            assert samples, f"{url} does not export {metric}"
            for sample in samples:
                counts[sample.labels[label]] += int(sample.value)
        return counts

    # --- backup and restore -------------------------------------------------------------------------------------------

    async def back_up(self, service: Service) -> Path:
        path = self.credential_dirs[service] / "last.backup"
        await self.command("backup", str(path), key="backup", cluster=service)
        return path

    async def restore(self, backup: Path, erased_id: int) -> str:
        """Restore a user backup into a new cluster, start a standalone user service on it, and return its URL.

        The list of erased accounts is copied from a live machine, as docs/shop/users.md describes. The backup still
        contains the user `erased_id`, so wait until the service has repeated that erasure.
        """
        erased_list = self.service_hosts[0].path / "erased"

        async def is_listed() -> bool:
            return erased_list.exists() and str(erased_id) in erased_list.read_text()

        await until(is_listed, PATIENCE_S, "the erased account to be listed")
        machine = Machine("restored", 20, self.path)
        await self._issue_certificate("node", "r1", machine.address, machine, cluster=Service.USERS)
        await self._issue_certificate("server", "shop", machine.address, machine)
        options = ("--data-dir", str(machine.path / "data"), "--peers", format_peer("r1", machine, USERS_CLIENT_PORT))
        await self.command("restore", str(backup), "--name", "r1", *options, "--cluster-token", secrets.token_hex(16))
        self._start_node(machine, "r1", "serve", port=USERS_CLIENT_PORT)
        shutil.copy(erased_list, machine.path)
        users = self._start_users(machine, self.store_url("users", machine, cluster=Service.USERS), "")
        await until(lambda: _has_logged(users, "reapplied erasures"), PATIENCE_S, "the erasure to be reapplied")
        return f"https://{machine.address}:{USERS_PORT}"

    # --- inspection ---------------------------------------------------------------------------------------------------

    async def wait_for_url(self, url: str) -> None:
        await until(lambda: self._fetch(url), PATIENCE_S, url, poll_s=0.1)

    async def _fetch(self, url: str) -> bytes:
        """Return the response body, or empty bytes on an error or any status but 200."""
        tls = self.tls
        tls.load_verify_locations(self.credential_dirs[Service.USERS] / "ca.pem")
        with suppress(aiohttp.ClientError, OSError):
            async with aiohttp.ClientSession(timeout=_HTTP_TIMEOUT) as session, session.get(url, ssl=tls) as response:
                return await response.read() if response.status == 200 else b""
        return b""

    async def metrics(self) -> bytes:
        ports = [(machine, HTTP_PORT) for machine in (*self.nodes.values(), self.u1)]
        ports += [
            (machine, port) for machine in self.service_hosts for port in (USERS_METRICS_PORT, ORDERS_METRICS_PORT)
        ]
        return b"".join([await self._fetch(f"https://{machine.address}:{port}/metrics") for machine, port in ports])

    def command_lines(self) -> bytes:
        """Return the programs' command lines, which any local user can read."""
        running = [program.pid for program in self.programs.values() if program.running]
        return b"\n".join(Path(f"/proc/{pid}/cmdline").read_bytes() for pid in running)

    def send_plaintext(self, text: str) -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.sendto(text.encode(), (self.proxy.address, 9))  # the discard port

    async def audit(self) -> Any:
        """Audit the shop and the provider's records, and return the report. Raises AssertionError on a violation."""
        arguments = ("audit", SANDBOX_AUDIT_OPTION, "--json")
        users = self.store_url("audit", cluster=Service.USERS)
        return msgspec.json.decode(
            await self.command(
                *arguments, key="audit", main="services", wrapper=self.worker_host.wrapper, KVSTORE_USERS_URL=users
            )
        )


def format_peer(name: str, machine: Machine, port: int = CLIENT_PORT) -> str:
    return f"{name}={machine.address}:{PEER_PORT}/{machine.address}:{port}"


async def _has_logged(program: Program, text: str) -> bool:
    return program.has_logged(text)
