from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from time import monotonic
from typing import Annotated, Final

import msgspec

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from demo.seed.people import generate_user
from kvstore.backup.format import read_backup
from kvstore.client.transport.pool import MEMBER_REFRESH_S
from services.shared.auth.public_keys import FETCH_EVERY_S, JWKS_PATH
from services.shared.store.owners import Service
from services.shared.telemetry.tracing import PROBE_PATHS
from tests.campaigns.chaos_shop.campaign import pending_jobs
from tests.campaigns.drill.buyers import BUYER_COUNT, SKU, Buyers, Customer, longest_waits
from tests.campaigns.drill.capture import PacketCapture, is_tls, read_frames, reassemble_streams
from tests.campaigns.drill.leaks import LeakScanner
from tests.campaigns.drill.machines import has_namespaces
from tests.campaigns.drill.move import Move
from tests.campaigns.drill.shop import STAFF_EMAIL, Deployment
from tests.campaigns.drill.versions import install_new_version
from tests.campaigns.runner import Campaign, option

# Without a leader, a service retries for 5 s and then responds with 503. A wait of more than twice that means that a
# request was rejected after a new leader was elected.
FAILOVER_MAX_S: Final = 10.0
# Sent in plaintext, to prove that the packet capture would reveal a leak.
CANARY: Final = "everybody may read this"
_SEED_USER_COUNT: Final = 20
# The number of orders to place while counting requests to the user service.
_SAMPLE_ORDER_COUNT: Final = 30


class Options(msgspec.Struct, frozen=True):
    part: Annotated[str, option("'all', or 'move' for only the move from one machine to three")] = "all"


class Drill(Campaign[Options]):
    title = "Operating the shop while customers buy"

    def __init__(self, options: Options, out: Path) -> None:
        super().__init__(options, out)
        self._scanner = LeakScanner()

    async def execute(self) -> None:
        if self.options.part != "move":
            await self._run_shop()
        if has_namespaces():
            await Move(self.path / "move", self.log).execute()
        else:
            self.log("skipping the move to three machines: without namespaces, they would share 127.0.0.1")

    async def _run_shop(self) -> None:
        capture: PacketCapture | None = None
        try:
            capture = PacketCapture(self.path / "wires.pcap")
        except PermissionError:
            self.log("skipping the packet capture, which requires root on this system")
        async with (
            Deployment.open(self.path, self._scanner) as shop,
            Buyers.open(shop.tls, shop.users_url, shop.orders_url, self._scanner) as buyers,
        ):
            await self._seed(shop)
            await buyers.start(STAFF_EMAIL, shop.secrets["STAFF_PASSWORD"])
            self.log(f"the shop is open, with {BUYER_COUNT} active buyers")
            erased_customer = buyers.create_customer(BUYER_COUNT)
            await erased_customer.open_account()
            await erased_customer.pay((await erased_customer.order())["id"])
            backups = {service: await shop.back_up(service) for service in Service}
            await erased_customer.erase(await erased_customer.account_token())
            await self._run_operations(shop, buyers)
            await self._check_orders(shop, buyers)
            await self._check_erasure(shop, buyers, backups[Service.USERS], erased_customer)
            (self.path / "metrics").write_bytes(await shop.metrics())
            (self.path / "commands").write_bytes(shop.command_lines())
            shop.send_plaintext(CANARY)
        if capture is not None:
            self._check_traffic(capture)
        self._check_files(backups)

    async def _seed(self, shop: Deployment) -> None:
        """Load test data, and register its personal data for the leak search."""
        seed = ("seed", f"--users={_SEED_USER_COUNT}", "--products=20", "--json")
        users = shop.store_url("users", cluster=Service.USERS)
        await shop.command(*seed, key="orders", main="demo", KVSTORE_USERS_URL=users)
        for number in range(1, _SEED_USER_COUNT + 1):
            person = generate_user(1, number, shop.secrets["SEED_PASSWORD"])
            self._scanner.add("email", person.account.email)
            self._scanner.add("name", *(address.name for address in person.addresses))
            self._scanner.add("postal address", *(address.line1 for address in person.addresses))
            self._scanner.add("phone number", *(address.phone for address in person.addresses if address.phone))

    async def _run_operations(self, shop: Deployment, buyers: Buyers) -> None:
        new_version = await asyncio.to_thread(install_new_version, self.path / "newer")

        async def check_services() -> None:
            await buyers.wait_for_orders(BUYER_COUNT)
            await buyers.check_sign_out()

        operations: tuple[tuple[str, Callable[[], Awaitable[object]]], ...] = (
            ("all certificates are renewed", lambda: self._renew_certificates(shop)),
            ("an access key is rotated", shop.rotate_key),
            ("only the user service is upgraded", lambda: shop.upgrade(Service.USERS, new_version, check_services)),
            ("only the order service is upgraded", lambda: shop.upgrade(Service.ORDERS, new_version, check_services)),
            (
                "the user service and its cluster are stopped and restarted",
                lambda: self._sell_without_users(shop, buyers),
            ),
            ("the leader is killed and restarted", shop.kill_leader),
            ("the leader's machine loses power and is replaced", shop.replace_machine),
        )
        for description, operation in operations:
            started_at = monotonic()
            await operation()
            ended_at = monotonic()
            await buyers.wait_for_orders(BUYER_COUNT)
            waits = longest_waits(buyers.orders, started_at, ended_at)
            self.log(
                f"{description}: {ended_at - started_at:.1f} s "
                f"(longest gap between orders {waits.gap_s:.1f} s, slowest order {waits.latency_s:.1f} s)"
            )
            if max(waits) > FAILOVER_MAX_S:
                self.add_violation(f"buyers waited longer than {FAILOVER_MAX_S:g} s", description)

    @staticmethod
    async def _renew_certificates(shop: Deployment) -> None:
        await shop.issue_certificates()
        await shop.wait_for_new_certificates()

    async def _sell_without_users(self, shop: Deployment, buyers: Buyers) -> None:
        """Check that placing an order makes no request to the user service or its cluster, and needs neither."""
        await buyers.sign_in_again()
        started_at = monotonic()
        before = await shop.requests_to_users()
        await buyers.wait_for_orders(_SAMPLE_ORDER_COUNT)
        requests = await shop.requests_to_users() - before
        for path in PROBE_PATHS:  # health checks from the proxy and the drill
            del requests[path]
        fetches_max = len(shop.service_hosts) * (1 + int((monotonic() - started_at) / FETCH_EVERY_S))
        if requests.pop(JWKS_PATH, 0) > fetches_max or requests:
            self.add_violation("checkout called the user service", str(dict(requests) or JWKS_PATH))
        await shop.stop_users()  # otherwise its polling would be counted
        before = await shop.requests_to_u1()
        await buyers.wait_for_orders(_SAMPLE_ORDER_COUNT)
        cluster_requests = await shop.requests_to_u1() - before
        refreshes_max = 1 + int((monotonic() - started_at) / MEMBER_REFRESH_S)  # by the drill's own client
        if cluster_requests.keys() - {"other"} or cluster_requests["other"] > refreshes_max:
            self.add_violation("checkout accessed the user cluster", str(dict(cluster_requests)))
        self.log(
            f"{2 * _SAMPLE_ORDER_COUNT} orders: {requests.total()} requests to the user service, "
            f"{cluster_requests.total()} to its cluster"
        )
        await shop.programs["node on u1"].terminate()
        await buyers.wait_for_orders(_SAMPLE_ORDER_COUNT)
        await shop.start_users()
        await buyers.check_sign_out()

    async def _check_orders(self, shop: Deployment, buyers: Buyers) -> None:
        orders = await buyers.finish()
        for message in buyers.tally.error_messages:
            self.add_violation("a buyer got an error", message)
        self.log(f"read back {orders} orders: {buyers.tally.error_count} lost, duplicated or changed")

        async def is_idle() -> bool:
            return not await pending_jobs(shop.stores)

        await until(is_idle, PATIENCE_S, "all payments to finish")
        report = await shop.audit()
        self.log(f"all {report['checks']} audit checks passed")

    async def _check_erasure(self, shop: Deployment, buyers: Buyers, backup: Path, erased_customer: Customer) -> None:
        """Check that restoring an old backup recovers accounts, but not one that has since been erased."""
        users_url = await shop.restore(backup, erased_customer.user_id)
        for customer, should_exist in ((buyers.customers[0], True), (erased_customer, False)):
            if await buyers.can_sign_in(users_url, customer) != should_exist:
                self.add_violation(
                    "wrong accounts after a restore",
                    f"the account of {customer.name} {'is missing' if should_exist else 'exists despite being erased'}",
                )
        self.log("the restore recovered the accounts, except the erased one")

    def _check_traffic(self, capture: PacketCapture) -> None:
        if dropped := capture.close():
            self.add_violation("the packet capture is incomplete", f"{dropped} frames were dropped")
        streams = self.path / "wires"
        streams.mkdir()
        for name, stream in reassemble_streams(read_frames(self.path / "wires.pcap")).items():
            (streams / name).write_bytes(stream)
            if name.startswith("tcp") and stream and not is_tls(stream):
                self.add_violation("unencrypted connection", name)
        self._search("in network traffic", [streams], CANARY)

    def _check_files(self, backups: dict[Service, Path]) -> None:
        unpacked = {service: backup.with_name("unpacked") for service, backup in backups.items()}
        for service, backup in backups.items():
            with backup.open("rb") as file:
                unpacked[service].write_bytes(b"".join(map(msgspec.msgpack.encode, read_backup(file))))
        for location, paths, canary in (
            ("on the nodes' disks", list(self.path.glob("*/data")), SKU),
            *(
                (f"in a backup of {service}", [backups[service], unpacked[service]], f"{service}/keys")
                for service in Service
            ),
            ("in logs", list(self.path.glob("*/*.log")), SKU),
            ("in metrics and command lines", [self.path / "metrics", self.path / "commands"], "/v1/orders"),
        ):
            self._search(location, paths, canary)

    def _search(self, location: str, paths: list[Path], canary: str) -> None:
        leaks = self._scanner.search(paths, canary)
        for leak in leaks:
            self.add_violation(location, f"a readable {leak.label} in {leak.file}")
        result = f"{len(leaks)} LEAKS" if leaks else "no leaks"
        self.log(f"{location}: {result} in {_megabytes(paths):.1f} MB")


def _megabytes(paths: list[Path]) -> float:
    files = [file for path in paths for file in (path, *path.rglob("*")) if file.is_file()]
    return sum(file.stat().st_size for file in files) / 1e6
