"""The programs on the machines, and the everyday work of a team, with the commands of docs/operate/deploy.md.

The cluster of orders is on n1, n2 and n3. That of users is the one node u1, with a CA of its own. n1 and n2 also have
both services, and one proxy leads to them. The worker and the payment provider for tests share a machine, because the
provider has no TLS. From there, only the proxy can be reached. So the provider reaches the shop as customers do, and
the worker reaches only n1 of its cluster, which is seldom the leader.

Each program has only its own secrets, and an access key of its own. That of the worker is proved by a certificate, and
the others by secrets.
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
from services.shared.store.owners import Service
from tests.campaigns.drill.machines import Machine, Program
from tests.campaigns.drill.traces import Traces
from tests.campaigns.drill.versions import MARK
from tests.support.environment import working_directory
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import CLI_MODULE, run_command, until
from tests.support.rig.shop import SANDBOX, SANDBOX_AUDIT_OPTION, sandbox_variables

PEERS, CLIENTS, HTTP = 7411, 7421, 7441
USERS_CLIENTS: Final = 7422  # the proxy leads to both clusters, so they need different ports
# For customers, and for operators.
USERS, ORDERS, USERS_METRICS, ORDERS_METRICS = 8001, 8002, 8005, 8006
STAFF: Final = "drill-staff@shop.example"
ADMIN: Final = "ops"
# The access keys that are proved by a secret.
_SECRET: Final = {Service.USERS: ("users", "audit", "backup"), Service.ORDERS: ("orders", "audit", "backup")}
_OF_PROVIDER: Final = ("SANDBOX_PSP_API_KEY", "SANDBOX_PSP_WEBHOOK_SECRETS")
_SECRETS_OF: Final = {
    "node": ("KVSTORE_CLUSTER_TOKEN",),
    "users": ("USERS_MASTER_KEY", "USERS_EVENTS_SECRET"),
    "orders": ("ORDERS_MASTER_KEY", "USERS_EVENTS_SECRET", *_OF_PROVIDER),
    "worker": ("ORDERS_MASTER_KEY", *_OF_PROVIDER),
    "sandbox-psp": _OF_PROVIDER,
    "proxy": (),
}
_PORTS: Final = {Service.USERS: USERS, Service.ORDERS: ORDERS}
# As in kvstore-node.service: systemd starts a node again after this time.
_RESTART_S: Final = 5.0
_WITHIN: Final = aiohttp.ClientTimeout(5.0)  # then the next attempt


class Deployment:
    """`async with Deployment.open(path, traces) as shop`. `stores` has the client of an admin for each cluster."""

    def __init__(self, path: Path, traces: Traces) -> None:
        self.path = path
        self.office = path / "office"
        """The directory on the team's own computer, with the key of the CA."""
        self.offices = {Service.ORDERS: self.office, Service.USERS: self.office / "of-users"}
        """The CA and the access keys of each cluster. The CA of orders also makes the certificate of the shop."""
        for office in self.offices.values():
            (office / "keys").mkdir(mode=0o700, parents=True)
        self.nodes = {f"n{number}": Machine(f"n{number}", number, path) for number in (1, 2, 3)}
        """The machine of each node of the cluster of orders."""
        self.u1 = Machine("u1", 5, path)
        self.shops = [self.nodes["n1"], self.nodes["n2"]]
        """The machines with the services."""
        self.spare = Machine("spare", 4, path)
        self.proxy = Machine("proxy", 10, path)
        self.back = Machine("back", 11, path, reaches=self.proxy)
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
        self._traces = traces
        traces.add("email", STAFF)
        for name, secret in self.secrets.items():
            traces.add(name, secret)

    @classmethod
    @asynccontextmanager
    async def open(cls, path: Path, traces: Traces) -> AsyncIterator[Deployment]:
        """Start everything. At the end, all programs are killed."""
        shop = cls(path, traces)
        async with AsyncExitStack() as stack:
            stack.callback(shop.kill_all)
            await shop._make_certificates()
            await shop._start_store()
            for service in Service:
                client = kvstore.connect(shop.url_of(ADMIN, at=service), timeout_s=PATIENCE_S)
                shop.stores[service] = await stack.enter_async_context(client)
            await shop._start_services()
            yield shop

    def kill_all(self) -> None:
        for program in self.programs.values():
            program.kill()

    # --- commands -----------------------------------------------------------------------------------------------------

    @property
    def ca(self) -> str:
        return str(self.office / "ca.pem")

    @property
    def tls(self) -> ssl.SSLContext:
        """The CA, which is all that customers know."""
        return ssl.create_default_context(cafile=self.ca)

    def url_of(self, name: str, *machines: Machine, at: Service = Service.ORDERS) -> str:
        """Return the URL of the cluster of a service, with an access key. `machines` replace those of its nodes."""
        proof = f"certificate={self.office}/worker.pem" if name == "worker" else f"secret_file={self._key(name, at)}"
        if name in ("worker", "audit"):  # a node's certificate does not have the address of the proxy
            machines, proof = (self.proxy,), f"{proof}&server_name=kvstore"
        nodes, port = ([self.u1], USERS_CLIENTS) if at is Service.USERS else (list(self.nodes.values()), CLIENTS)
        addresses = ",".join(f"{machine.address}:{port}" for machine in machines or nodes)
        return f"kvstore://{addresses}?ca={self.offices[at]}/ca.pem&{proof}"

    def _key(self, name: str, at: Service = Service.ORDERS) -> Path:
        """Return the file with the secret of an access key."""
        return self.offices[at] / "keys" / name

    def _write_key(self, name: str, secret: str, at: Service = Service.ORDERS) -> None:
        path = self._key(name, at)
        path.touch(0o600)
        path.write_text(f"{name}:{secret}\n")
        self._traces.add("access key", secret)

    async def command(
        self, *arguments: str, key: str = ADMIN, at: Service = Service.ORDERS, main: str = CLI_MODULE,
        inside: Sequence[str] = (), **environment: str,
    ) -> str:  # fmt: skip
        """Run a command with an access key of one cluster, and return its output. Raises AssertionError if it fails."""
        environment |= {**self.secrets, "KVSTORE_URL": self.url_of(key, at=at)}
        code, out, error = await run_command(*arguments, environment=environment, main=main, wrapper=inside)
        assert code == 0, f"{' '.join(arguments)}: {error or out}"
        return out

    def start(self, machine: Machine, name: str, module: str, *arguments: str, **environment: str) -> Program:
        """Start a program on a machine, for the first time."""
        own = {secret: self.secrets[secret] for secret in _SECRETS_OF[name]}
        if name in ("orders", "worker"):
            own |= sandbox_variables("http://127.0.0.1:8003")
        program = Program(machine, name, module, *arguments, **own, **environment)
        if name in _PORTS:
            program.directory = self.versions[Service(name)]
        self.programs[f"{name} on {machine.name}"] = program
        return program.start()

    # --- certificates -------------------------------------------------------------------------------------------------

    async def _make_certificates(self) -> None:
        for service, office in self.offices.items():
            self._write_key(ADMIN, secrets.token_urlsafe(32), service)
            await self.command("certs", "init", "--certs", str(office))
        await self.certify()

    async def certify(self) -> None:
        """Make or renew the certificates of the nodes and of the shop, and copy them to their machines."""
        await asyncio.gather(
            self.command("certs", "client", "worker", "--certs", str(self.office)),
            self._certify("server", "shop", self.proxy.address, *self.shops),
            self._certify("node", "u1", self.u1.address, self.u1, at=Service.USERS),
            *(self._certify("node", name, machine.address, machine) for name, machine in self.nodes.items()),
        )

    async def _certify(
        self, kind: str, name: str, address: str, *machines: Machine, at: Service = Service.ORDERS
    ) -> None:
        addresses = {address, *(machine.address for machine in machines)}
        options = [f"--address={address}" for address in addresses]
        await self.command("certs", kind, name, "--certs", str(self.offices[at]), *options)
        for machine in machines:
            for file in (f"{name}.pem", f"{name}.key", *(["ca.pem"] if kind == "node" else [])):
                shutil.copy(self.offices[at] / file, machine.certs)

    async def shows_new_certificates(self) -> None:
        """Wait until each port shows the certificate that is in its file now."""
        of_nodes, of_shops = (PEERS, CLIENTS, HTTP), (USERS, ORDERS, USERS_METRICS, ORDERS_METRICS)
        ports = [(machine, port, name) for name, machine in self.nodes.items() for port in of_nodes]
        ports += [(self.u1, port, "u1") for port in (PEERS, USERS_CLIENTS, HTTP)]
        ports += [(machine, port, "shop") for machine in self.shops for port in of_shops]

        async def shown(machine: Machine, port: int, name: str) -> bool:
            found = await asyncio.to_thread(ssl.get_server_certificate, (machine.address, port), timeout=PATIENCE_S)
            return found.split() == (machine.certs / f"{name}.pem").read_text().split()

        for place in ports:
            await until(lambda place=place: shown(*place), PATIENCE_S, f"{place} has a new certificate")

    # --- the store ----------------------------------------------------------------------------------------------------

    async def _start_store(self) -> None:
        peers = ",".join(peer_of(name, machine) for name, machine in self.nodes.items())
        for name, machine in self.nodes.items():
            self._start_node(machine, name, "serve", "--peers", peers, "--admin-key", str(self._key(ADMIN)))
        admin = ("--admin-key", str(self._key(ADMIN, Service.USERS)))
        alone = ("--peers", peer_of("u1", self.u1, USERS_CLIENTS))
        self._start_node(self.u1, "u1", "serve", *alone, *admin, port=USERS_CLIENTS)
        await asyncio.gather(*(self.command("health", "--timeout", str(PATIENCE_S), at=service) for service in Service))

    def _start_node(self, machine: Machine, name: str, *how: str, port: int = CLIENTS, **environment: str) -> Program:
        """Start a node with the options of kvstore-node.service."""
        return self.start(
            machine, "node", CLI_MODULE, *how, "--name", name, "--data-dir", str(machine.path / "data"),
            "--certs", str(machine.certs), "--listen", f"{machine.address}:{PEERS}",
            "--client-listen", f"{machine.address}:{port}", "--http-listen", f"{machine.address}:{HTTP}",
            **environment,
        )  # fmt: skip

    async def kill_leader(self) -> str:
        """Kill the leader. Start it again after the time that systemd waits, and wait until it follows."""
        leader = (await self.stores[Service.ORDERS].status()).leader
        machine = self.nodes[leader]
        node = self.programs[f"node on {machine.name}"]
        node.kill()
        await asyncio.sleep(_RESTART_S)
        node.start()
        await self.serves(machine)
        return leader

    async def serves(self, machine: Machine) -> None:
        """Wait until the node of a machine can take requests."""
        await self.answers(f"https://{machine.address}:{HTTP}/readyz")

    async def replace_machine(self) -> None:
        """Lose the machine of n2, which leads, and give its name and its part of the shop to the spare machine."""
        lost = self.nodes["n2"]
        await self.command("transfer-leader", "n2")
        lost.vanish()
        for name in ("node", "users", "orders"):
            self.programs[f"{name} on {lost.name}"].kill()

        async def another_leads() -> bool:
            return (await self.stores[Service.ORDERS].status()).leader not in ("", "n2")

        # Until then, a node would pass the removal on to the lost leader, and its outcome would be unknown.
        await until(another_leads, PATIENCE_S, "another node leads")
        await self.command("member", "remove", "n2", "--timeout", str(PATIENCE_S))
        await self.command("certs", "revoke", "n2", "--certs", str(self.office))
        made = msgspec.json.decode(await self.command("access", "add", "join", "--admin", "--output", "json"))
        self._write_key("join", made["secret"])
        others = self.url_of("join", self.nodes["n1"], self.nodes["n3"])
        self.nodes["n2"], self.shops = self.spare, [self.shops[0], self.spare]
        await self._certify("node", "n2", self.spare.address, self.spare)
        await self._certify("server", "shop", self.proxy.address, *self.shops)
        node = self._start_node(self.spare, "n2", "join", KVSTORE_URL=others)
        await until(lambda: _says(node, "joined"), PATIENCE_S, "the new node has joined")
        await self.command("access", "remove", "join")
        await self._refuses_node_of(lost)
        await self.serves(self.spare)
        self._start_shop(self.spare)
        await self._are_ready(self.spare)

    async def _refuses_node_of(self, lost: Machine) -> None:
        """Check that the certificate on a lost machine is of no use, although a member has its name again."""
        context = self.tls
        context.load_cert_chain(lost.certs / "n2.pem", lost.certs / "n2.key")
        for port, code in ((PEERS, b"certificate_revoked"), (CLIENTS, b"certificate_wrong_purpose")):
            reader, writer = await asyncio.open_connection(self.nodes["n1"].address, port, ssl=context)
            response = await asyncio.wait_for(reader.read(4096), PATIENCE_S)
            writer.transport.abort()
            assert code in response, f"port {port} says to the lost machine: {response!r}"

    # --- the shop -----------------------------------------------------------------------------------------------------

    async def _start_services(self) -> None:
        for service, names in _SECRET.items():
            keys = str(self._key(ADMIN, service).parent)
            await self.command("access", *names, "--secrets", keys, at=service, main="services")
            for name in names:
                self._traces.add("access key", self._key(name, service).read_text().strip().partition(":")[2])
        await self.command("access", "worker", main="services")
        hosts = ",".join(machine.address for machine in (*self.shops, self.spare))
        routes = [f"{USERS}/{USERS}={hosts}", f"{ORDERS}/{ORDERS}={hosts}"]
        routes += [f"{CLIENTS}/{HTTP}={self.nodes['n1'].address}", f"{USERS_CLIENTS}/{HTTP}={self.u1.address}"]
        self.start(self.proxy, "proxy", "tests.campaigns.drill.proxy", self.proxy.address, *routes)
        self.start(
            self.back, "sandbox-psp", *SANDBOX, "--data-dir", str(self.back.path / "psp"),
            "--webhook-url", f"{self.orders_url}/v1/webhooks/sandbox", SSL_CERT_FILE=self.ca,
        )  # fmt: skip
        self.start(self.back, "worker", "services", "worker", KVSTORE_URL=self.url_of("worker"))
        for machine in self.shops:
            self._start_shop(machine)
        for machine in self.shops:
            await self._are_ready(machine)
        admin = ("create-staff", "--email", STAFF, "--role", "admin")
        await self.command(*admin, key="users", at=Service.USERS, main="services")

    def _start_shop(self, machine: Machine) -> None:
        self._start_users(machine, self.url_of("users", at=Service.USERS), self.orders_url)
        self._start_service(
            machine, "orders", ORDERS, ORDERS_METRICS, self.url_of("orders"), f"--users-url={self.users_url}"
        )

    def _start_users(self, machine: Machine, url: str, orders_url: str) -> Program:
        files = ("--email-directory", str(machine.path / "mail"), "--erased-list", str(machine.path / "erased"))
        return self._start_service(machine, "users", USERS, USERS_METRICS, url, f"--orders-url={orders_url}", *files)

    def _start_service(self, machine: Machine, name: str, port: int, metrics: int, url: str, *more: str) -> Program:
        return self.start(
            machine, name, f"services.{name}", "--host", machine.address, "--port", str(port),
            "--certificate", str(machine.certs / "shop.pem"), "--trusted-proxy", self.proxy.address,
            "--metrics-host", machine.address, "--metrics-port", str(metrics), *more, KVSTORE_URL=url,
            SSL_CERT_FILE=self.ca,
        )  # fmt: skip

    @property
    def users_url(self) -> str:
        return f"https://{self.proxy.address}:{USERS}"

    @property
    def orders_url(self) -> str:
        return f"https://{self.proxy.address}:{ORDERS}"

    async def _are_ready(self, machine: Machine) -> None:
        for port in (USERS, ORDERS):
            await self.answers(f"https://{machine.address}:{port}/readyz")

    async def rotate_key(self) -> None:
        """Give the order service a new secret, and end the old secret. Nothing is restarted."""
        old = Path(shutil.copy(self._key("orders"), self._key("old")))
        made = msgspec.json.decode(await self.command("access", "rotate", "orders", "--output", "json"))
        self._write_key("orders", made["secret"])
        await self.command("access", "rotate", "orders", "--finish")
        code = ""
        try:
            async with kvstore.connect(self.url_of(old.name)) as thief:
                await thief.get(b"orders/order/")
        except kvstore.KvError as error:
            code = error.code
        assert code == "unauthenticated", f"the old secret is still good, or the error is wrong: {code!r}"

    # --- one service alone --------------------------------------------------------------------------------------------

    def _programs_of(self, service: Service) -> list[tuple[Program, str]]:
        """Return the programs of a service, each with its URL. The worker has none."""
        found = [
            (self.programs[f"{service} on {machine.name}"], f"https://{machine.address}:{_PORTS[service]}")
            for machine in self.shops
        ]
        return [*found, (self.programs["worker on back"], "")] if service is Service.ORDERS else found

    async def upgrade(self, service: Service, version: Path, meanwhile: Callable[[], Awaitable[object]]) -> None:
        """Restart the programs of one service from a newer version, one after the other. `meanwhile` is called while
        each is down, and when it is back. Raises AssertionError if anything else has changed."""
        own = [program for program, _ in self._programs_of(service)]
        others = [program for program in self.programs.values() if program.running and program not in own]
        await self.command("access", service, at=service, main="services")
        self.versions[service] = version
        for program, url in self._programs_of(service):
            assert await program.terminate() == 0, f"{program.log_path} has not ended well"
            await meanwhile()
            program.directory = version
            program.start()
            if url:
                await self.answers(f"{url}/readyz")
            await meanwhile()
        await self.command("access", service, "--drop-old", at=service, main="services")
        assert all(program.running for program in own), f"a program of {service} has ended"
        ended = [str(program.log_path) for program in others if not program.running]
        assert not ended, f"these have not run on: {ended}"
        for each in Service:
            for url in (url for _, url in self._programs_of(each) if url):
                title = msgspec.json.decode(await self._got(f"{url}/openapi.json"))["info"]["title"]
                assert (MARK in title) == (self.versions[each] == version), f"{url} has the wrong version: {title}"

    async def stop_users(self) -> None:
        """Stop all processes of the user service."""
        await asyncio.gather(*(program.terminate() for program, _ in self._programs_of(Service.USERS)))

    async def start_users(self) -> None:
        """Start the node and the processes of the user service again, and wait until customers reach them."""
        self.programs["node on u1"].start()
        for program, _ in self._programs_of(Service.USERS):
            program.start()
        for _, url in self._programs_of(Service.USERS):
            await self.answers(f"{url}/readyz")
        await self.answers(f"{self.users_url}/readyz")

    async def requests_to_users(self) -> Counter[str]:
        """Return how many requests the processes of the user service have answered, by path."""
        urls = [f"https://{machine.address}:{USERS_METRICS}" for machine in self.shops]
        return await self._counted(urls, "http_request_seconds_count", "path")

    async def requests_to_u1(self) -> Counter[str]:
        """Return how many requests the cluster of the user service has answered, by kind."""
        return await self._counted([f"https://{self.u1.address}:{HTTP}"], "kvstore_requests_total", "kind")

    async def _counted(self, urls: list[str], metric: str, label: str) -> Counter[str]:
        counts: Counter[str] = Counter()
        for url in urls:
            text = (await self._got(f"{url}/metrics")).decode()
            samples = [one for family in text_string_to_metric_families(text) for one in family.samples]
            assert any(one.name == metric for one in samples), f"{url} does not count its requests"
            for sample in (one for one in samples if one.name == metric):
                counts[sample.labels[label]] += int(sample.value)
        return counts

    # --- a backup -----------------------------------------------------------------------------------------------------

    async def back_up(self, service: Service) -> Path:
        path = self.offices[service] / "last.backup"
        await self.command("backup", str(path), key="backup", at=service)
        return path

    async def restore(self, backup: Path, erased: int) -> str:
        """Restore a backup of users into another cluster, with a user service that tells nobody. Returns its URL.

        The service gets the list of erased accounts from a machine of the shop, as docs/shop/users.md says. Waits until
        the service has erased the user `erased` again, whom the backup still has.
        """
        listed = self.shops[0].path / "erased"

        async def is_listed() -> bool:
            return listed.exists() and str(erased) in listed.read_text()

        await until(is_listed, PATIENCE_S, "the list has the erased account")
        machine = Machine("restored", 20, self.path)
        await self._certify("node", "r1", machine.address, machine, at=Service.USERS)
        await self._certify("server", "shop", machine.address, machine)
        where = ("--data-dir", str(machine.path / "data"), "--peers", peer_of("r1", machine, USERS_CLIENTS))
        await self.command("restore", str(backup), "--name", "r1", *where, "--cluster-token", secrets.token_hex(16))
        self._start_node(machine, "r1", "serve", port=USERS_CLIENTS)
        shutil.copy(listed, machine.path)
        users = self._start_users(machine, self.url_of("users", machine, at=Service.USERS), "")
        await until(lambda: _says(users, "repeated erasures"), PATIENCE_S, "the user is erased again")
        return f"https://{machine.address}:{USERS}"

    # --- looking ------------------------------------------------------------------------------------------------------

    async def answers(self, url: str) -> None:
        """Wait until a URL responds with 200."""
        await until(lambda: self._got(url), PATIENCE_S, url, poll_s=0.1)

    async def _got(self, url: str) -> bytes:
        """Return the body of a response, or nothing if it is not 200."""
        tls = self.tls
        tls.load_verify_locations(self.offices[Service.USERS] / "ca.pem")
        with suppress(aiohttp.ClientError, OSError):
            async with aiohttp.ClientSession(timeout=_WITHIN) as session, session.get(url, ssl=tls) as response:
                return await response.read() if response.status == 200 else b""
        return b""

    async def metrics(self) -> bytes:
        """Return the metrics of all nodes and services."""
        ports = [(machine, HTTP) for machine in (*self.nodes.values(), self.u1)]
        ports += [(machine, port) for machine in self.shops for port in (USERS_METRICS, ORDERS_METRICS)]
        return b"".join([await self._got(f"https://{machine.address}:{port}/metrics") for machine, port in ports])

    def command_lines(self) -> bytes:
        """Return what every user of a machine can read about its programs."""
        running = [program.pid for program in self.programs.values() if program.running]
        return b"\n".join(Path(f"/proc/{pid}/cmdline").read_bytes() for pid in running)

    def send_plaintext(self, text: str) -> None:
        """Send a text unencrypted to a machine."""
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.sendto(text.encode(), (self.proxy.address, 9))  # 9: everybody ignores what comes to this port

    async def audit(self) -> Any:
        """Return the report of the auditor, who also looks into the provider's books. Raises AssertionError if there is
        a violation."""
        arguments = ("audit", SANDBOX_AUDIT_OPTION, "--json")
        users = self.url_of("audit", at=Service.USERS)
        return msgspec.json.decode(
            await self.command(
                *arguments, key="audit", main="services", inside=self.back.inside, KVSTORE_USERS_URL=users
            )
        )


def peer_of(name: str, machine: Machine, port: int = CLIENTS) -> str:
    """Return a node as --peers wants it."""
    return f"{name}={machine.address}:{PEERS}/{machine.address}:{port}"


async def _says(program: Program, text: str) -> bool:
    return program.has_logged(text)
