"""The order of events in the drill, and its checks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from time import monotonic
from typing import Annotated, Final

import msgspec

from demo.seed.people import generate_user
from kvstore.backup.format import read_backup
from services.shared.auth.public_keys import FETCH_EVERY_S, JWKS_PATH
from services.shared.store.owners import Service
from services.shared.telemetry.tracing import PROBES
from tests.campaigns.chaos_shop.campaign import under_way
from tests.campaigns.drill.buyers import BUYERS, SKU, Buyers, Customer, waited
from tests.campaigns.drill.machines import has_namespaces
from tests.campaigns.drill.move import Move
from tests.campaigns.drill.shop import STAFF, Deployment
from tests.campaigns.drill.traces import Traces
from tests.campaigns.drill.versions import install_newer
from tests.campaigns.drill.wires import Wires, frames_of, is_tls, streams_of
from tests.campaigns.runner import Campaign, option
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import until

# If the store has no leader, a service asks it for 5 s, and then responds 503. So whoever waits for longer than twice
# that was refused although there was a leader again.
FAILOVER_S: Final = 10.0
# A text that the drill sends unencrypted, to see that it would be found.
ON_THE_WIRE: Final = "everybody may read this"
# Customers who exist before the drill.
_SEEDED: Final = 20
# The orders that are placed while the requests to the user service are counted.
_COUNTED: Final = 30


class Options(msgspec.Struct, frozen=True):
    part: Annotated[str, option("all, or move: only the move from one machine to three")] = "all"


class Drill(Campaign[Options]):
    title = "A team runs the shop, and customers buy meanwhile"

    def __init__(self, options: Options, out: Path) -> None:
        super().__init__(options, out)
        self._traces = Traces()

    async def play(self) -> None:
        if self.options.part != "move":
            await self._run_shop()
        if has_namespaces():
            await Move(self.path / "move", self.say).play()
        else:
            self.say("no shop is moved to three machines: without namespaces, they would share 127.0.0.1")

    async def _run_shop(self) -> None:
        wires: Wires | None = None
        try:
            wires = Wires(self.path / "wires.pcap")
        except PermissionError:
            self.say("only root can see what is on the wires of this system, so the drill does not look there")
        async with (
            Deployment.open(self.path, self._traces) as shop,
            Buyers.open(shop.tls, shop.users_url, shop.orders_url, self._traces) as buyers,
        ):
            await self._seed(shop)
            await buyers.begin(STAFF, shop.secrets["STAFF_PASSWORD"])
            self.say(f"the shop is open, and {BUYERS} buyers have come")
            leaver = buyers.customer(BUYERS)
            await leaver.arrive()
            await leaver.pay((await leaver.order())["id"])
            backups = {service: await shop.back_up(service) for service in Service}
            await leaver.erase()
            await self._events(shop, buyers)
            await self._check_orders(shop, buyers)
            await self._check_erasure(shop, buyers, backups[Service.USERS], leaver)
            (self.path / "metrics").write_bytes(await shop.metrics())
            (self.path / "commands").write_bytes(shop.command_lines())
            shop.send_plaintext(ON_THE_WIRE)
        if wires is not None:
            self._check_wires(wires)
        self._check_files(backups)

    async def _seed(self, shop: Deployment) -> None:
        """Load test data, and remember the people in it."""
        seed, users = ("seed", f"--users={_SEEDED}", "--products=20", "--json"), shop.url_of("users", at=Service.USERS)
        await shop.command(*seed, key="orders", main="demo", KVSTORE_USERS_URL=users)
        for number in range(1, _SEEDED + 1):
            person = generate_user(1, number, shop.secrets["SEED_PASSWORD"])
            self._traces.add("email", person.account.email)
            self._traces.add("name", *(address.name for address in person.addresses))
            self._traces.add("postal address", *(address.line1 for address in person.addresses))
            self._traces.add("phone number", *(address.phone for address in person.addresses if address.phone))

    # --- events -------------------------------------------------------------------------------------------------------

    async def _events(self, shop: Deployment, buyers: Buyers) -> None:
        """Cause one event after the other, and check how long buyers had to wait. A new event needs only a row."""
        newer = await asyncio.to_thread(install_newer, self.path / "newer")

        async def both_work() -> None:
            await buyers.more(BUYERS)
            await buyers.sign_in_and_out()

        events: tuple[tuple[str, Callable[[], Awaitable[object]]], ...] = (
            ("all certificates are renewed", lambda: self._renew(shop)),
            ("an access key gets a new secret", shop.rotate_key),
            ("users is upgraded, while orders runs on", lambda: shop.upgrade(Service.USERS, newer, both_work)),
            ("orders is upgraded, while users runs on", lambda: shop.upgrade(Service.ORDERS, newer, both_work)),
            ("users and its cluster are stopped, and started again", lambda: self._sell_alone(shop, buyers)),
            ("the leader is killed, and started again", shop.kill_leader),
            ("the machine of the leader loses its power, and is replaced", shop.replace_machine),
        )
        for what, work in events:
            began_s = monotonic()
            await work()
            ended_s = monotonic()
            await buyers.more(BUYERS)
            longest = waited(buyers.orders, began_s, ended_s)
            self.say(
                f"{what}: {ended_s - began_s:.1f} s. Longest time without an order {longest.all_s:.1f} s, and for one "
                f"buyer {longest.one_s:.1f} s"
            )
            if max(longest) > FAILOVER_S:
                self.found(f"buyers had to wait for longer than {FAILOVER_S:g} s", what)

    @staticmethod
    async def _renew(shop: Deployment) -> None:
        await shop.certify()
        await shop.shows_new_certificates()

    async def _sell_alone(self, shop: Deployment, buyers: Buyers) -> None:
        """Check that placing an order makes no request to the user service or its cluster, and needs neither."""
        await buyers.sign_in_again()
        began_s, before = monotonic(), await shop.requests_to_users()
        await buyers.more(_COUNTED)
        requests = await shop.requests_to_users() - before
        for path in PROBES:  # of the proxy, and of the drill itself
            del requests[path]
        fetches_max = len(shop.shops) * (1 + int((monotonic() - began_s) / FETCH_EVERY_S))
        if requests.pop(JWKS_PATH, 0) > fetches_max or requests:
            self.found("placing orders makes requests to the user service", str(dict(requests) or JWKS_PATH))
        await shop.stop_users()  # it polls its cluster
        before = await shop.requests_to_u1()
        await buyers.more(_COUNTED)
        to_cluster = await shop.requests_to_u1() - before
        if to_cluster:
            self.found("placing orders makes requests to the cluster of users", str(dict(to_cluster)))
        self.say(f"{2 * _COUNTED} orders: {requests.total()} requests to users, {to_cluster.total()} to its cluster")
        await shop.programs["node on u1"].terminate()
        await buyers.more(_COUNTED)
        await shop.start_users()
        await buyers.sign_in_and_out()

    # --- checks -------------------------------------------------------------------------------------------------------

    async def _check_orders(self, shop: Deployment, buyers: Buyers) -> None:
        """Check that no order is lost, and that the auditor finds nothing."""
        orders = await buyers.end()
        for story in buyers.tally.error_messages:
            self.found("buyers met an error", story)
        self.say(f"{orders} orders read again: {buyers.tally.error_count} are lost, twice there or different")

        async def is_quiet() -> bool:
            return not await under_way(shop.stores)

        await until(is_quiet, PATIENCE_S, "all payments are done")
        report = await shop.audit()
        self.say(f"the auditor's {report['checks']} checks have found nothing")

    async def _check_erasure(self, shop: Deployment, buyers: Buyers, backup: Path, erased: Customer) -> None:
        """Check that an old backup gives back everybody but the customer who has left."""
        users_url = await shop.restore(backup, erased.account.user_id)
        for customer, is_there in ((buyers.all[0], True), (erased, False)):
            if await buyers.can_sign_in(users_url, customer) != is_there:
                self.found(
                    "after a restore", f"the account of {customer.name} {'is missing' if is_there else 'is back'}"
                )
        self.say("a restored backup has the accounts, but not the one that was erased since")

    def _check_wires(self, wires: Wires) -> None:
        """Check that each connection between machines uses TLS, and that nothing personal and no secret can be read."""
        if dropped := wires.close():
            self.found("the search on the wires is not complete", f"{dropped} frames were not recorded")
        streams = self.path / "wires"
        streams.mkdir()
        for name, stream in streams_of(frames_of(self.path / "wires.pcap")).items():
            (streams / name).write_bytes(stream)
            if name.startswith("tcp") and stream and not is_tls(stream):
                self.found("a connection without TLS", name)
        self._search("on the wires", [streams], ON_THE_WIRE)

    def _check_files(self, backups: dict[Service, Path]) -> None:
        """Check that nothing personal and no secret can be read on the disks."""
        unpacked = {service: backup.with_name("unpacked") for service, backup in backups.items()}
        for service, backup in backups.items():
            with backup.open("rb") as packed:
                unpacked[service].write_bytes(b"".join(map(msgspec.msgpack.encode, read_backup(packed))))
        for place, paths, known in (
            ("on the disks of the nodes", list(self.path.glob("*/data")), SKU),
            *((f"in a backup of {one}", [backups[one], unpacked[one]], f"{one}/keys") for one in Service),
            ("in logs", list(self.path.glob("*/*.log")), SKU),
            ("in metrics and command lines", [self.path / "metrics", self.path / "commands"], "/v1/orders"),
        ):
            self._search(place, paths, known)

    def _search(self, place: str, paths: list[Path], known: str) -> None:
        found = self._traces.search(paths, known)
        for trace in found:
            self.found(place, f"a readable {trace.what} in {trace.file}")
        result = f"{len(found)} TRACES of persons and secrets" if found else "nothing personal and no secret"
        self.say(f"{place}: {result} in {_megabytes(paths):.1f} MB")


def _megabytes(paths: list[Path]) -> float:
    files = [file for path in paths for file in (path, *path.rglob("*")) if file.is_file()]
    return sum(file.stat().st_size for file in files) / 1e6
