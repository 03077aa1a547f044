"""Acknowledged writes survive a simultaneous power loss on all nodes.

Written data stays in process memory until `fdatasync` returns (`tests/support/fakes/power_loss.py`), so SIGKILL
discards exactly the unsynced data. RocksDB's files bypass this, so the state may end up ahead of the log, and the node
must recover from that. All rounds share the same data and writers. After each outage the client retries its pending
writes, which must not be applied twice.

Two control tests use disks that ignore syncs, to prove that the check can detect lost writes.

The nodes run with `small_limits.py`, so power also fails during flushes, segment rotation and log compaction.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random

import pytest

import kvstore
from bench.rig import patience
from bench.rig.cluster import free_ports
from bench.rig.forks import Fork
from bench.rig.patience import PATIENCE_S
from kvstore.protocol.model import Member
from kvstore.raft.membership.bootstrap import bootstrap_hash
from kvstore.server.options import ServerOptions
from tests.cluster.histories import Ledger, random_write, read_all
from tests.cluster.programs.power_loss_node import Disk, Report, StartEmbedded, StartNode, kill_together, start_process
from tests.support.length import length

ROUNDS = length(short=5, long=20)
CONTROL_ROUNDS = 3
CLIENT_COUNT = 3
WRITERS_PER_CLIENT = 4
# Each round lasts for this many acknowledgements, plus a random delay.
ACKS_PER_ROUND = 30
POWER_OFF_DELAY_MAX_S = 0.25
# Each node gets one of these latencies per round. The second makes an interrupted sync likely. The last two are slow
# enough that the node syncs in a thread, so its peers may commit and flush entries that are not yet on its disk.
SYNC_LATENCIES_S = (0.0, 0.002, 0.008, 0.040)
# Election timeouts by cluster size. With several nodes, heartbeats must have time to arrive on a busy machine.
ELECTION_TIMEOUTS_MS = {1: 80, 2: 200, 3: 200}
# Longer than recovery takes on a busy machine, so that nearly every write is retried until it is acknowledged, but
# shorter than the session lifetime.
TIMEOUT_S = 30.0


class DurabilityError(Exception):
    """Raised when the data contradicts the acknowledgements."""


LOST_WRITE_PATTERN = "was acknowledged"  # part of every lost-write message from `Ledger.find_violations`


def raise_on_violations(round_number: int, violations: list[str]) -> None:
    if violations:
        raise DurabilityError(
            f"round {round_number}: {len(violations)} violations, starting with:\n" + "\n".join(violations[:10])
        )


def build_server_options(path: Path, nodes: int) -> list[ServerOptions]:
    ports = free_ports(2 * nodes)
    addresses = [f"127.0.0.1:{port}" for port in ports]
    names = [f"n{number + 1}" for number in range(nodes)]
    members = tuple(
        Member(*fields, "", True) for fields in zip(names, addresses[:nodes], addresses[nodes:], strict=True)
    )
    return [
        ServerOptions(
            name=member.name,
            data_dir=str(path / member.name),
            founding_id=bootstrap_hash(names, "a token for tests"),
            members=members,
            peer_listen=member.peer_address,
            client_listen=member.client_address,
            heartbeat_ms=ELECTION_TIMEOUTS_MS[nodes] // 4,
            election_min_ms=ELECTION_TIMEOUTS_MS[nodes],
            election_max_ms=2 * ELECTION_TIMEOUTS_MS[nodes],
        )
        for member in members
    ]


@asynccontextmanager
async def background_writes(endpoints: str, ledger: Ledger, seed: str) -> AsyncIterator[None]:
    """Keep writing for the duration of the block, even while the nodes are down."""
    stopping = False

    async def writer(kv: kvstore.Client, name: bytes) -> None:
        rng = Random(f"{seed}/{name!r}")
        number = 0
        while not stopping:
            await random_write(kv, ledger, name, number, rng)
            number += 1

    clients = [kvstore.connect(endpoints, timeout_s=TIMEOUT_S) for _ in range(CLIENT_COUNT)]
    writers = [
        asyncio.create_task(writer(kv, b"w%d.%d" % (index, number)))
        for index, kv in enumerate(clients)
        for number in range(WRITERS_PER_CLIENT)
    ]
    try:
        yield
        stopping = True
        await asyncio.gather(*writers)
    finally:
        stopping = True
        for kv in clients:
            await kv.close()  # aborts pending calls
        await asyncio.gather(*writers, return_exceptions=True)


def _sync_latencies(rng: Random) -> Iterator[float]:
    """Yield each latency once, so that even a short run covers them all, and then yield random ones."""
    yield from rng.sample(SYNC_LATENCIES_S, len(SYNC_LATENCIES_S))
    while True:
        yield rng.choice(SYNC_LATENCIES_S)


async def power_cycle_cluster(path: Path, nodes: int, rounds: int, *, sync_does_nothing: bool = False) -> Ledger:
    """Cut the power `rounds` times under load. Raise `DurabilityError` if the data contradicts the ledger."""
    seed = f"power loss of {nodes}"
    rng = Random(seed)
    ledger = Ledger()
    options = build_server_options(path, nodes)
    endpoints = ",".join(node.client_listen for node in options)
    processes: list[Fork] = []
    latencies = _sync_latencies(rng)

    def power_on() -> None:
        for node in options:
            disk = Disk(sync_s=next(latencies), sync_does_nothing=sync_does_nothing)
            processes.append(start_process(StartNode(node, disk), path / f"{node.name}.log"))

    def power_off() -> None:
        victims = rng.sample(processes, len(processes))
        processes.clear()
        kill_together(victims)

    async def check_data(number: int) -> None:
        async with kvstore.connect(endpoints, timeout_s=PATIENCE_S) as reader:
            floor = ledger.floor()
            raise_on_violations(number, ledger.find_violations(await read_all(reader), floor))

    try:
        async with background_writes(endpoints, ledger, seed):
            for number in range(rounds):
                power_on()
                await check_data(number)
                await wait_for_writes(ledger)
                await asyncio.sleep(rng.uniform(0, POWER_OFF_DELAY_MAX_S))
                power_off()
            power_on()
        await check_data(rounds)
        return ledger
    except BaseException:
        if not sync_does_nothing:
            show_logs(path)
        raise
    finally:
        power_off()


async def wait_for_writes(ledger: Ledger) -> None:
    target = ledger.acknowledged + ACKS_PER_ROUND
    await patience.until(lambda: ledger.acknowledged >= target)


def show_logs(path: Path) -> None:
    for log in sorted(path.glob("*.log")):
        print(f"--- {log.name}", *log.read_text(errors="replace").splitlines()[-40:], sep="\n")


@pytest.mark.parametrize("nodes", [pytest.param(1, marks=pytest.mark.slow), pytest.param(2, marks=pytest.mark.slow), 3])
async def test_cluster_keeps_acknowledged_writes_after_power_loss(tmp_path: Path, nodes: int) -> None:
    started_at = time.monotonic()
    ledger = await power_cycle_cluster(tmp_path, nodes, ROUNDS)
    print_summary(f"{nodes} nodes", ledger, started_at)


async def test_check_detects_lost_writes_in_cluster_without_syncs(tmp_path: Path) -> None:
    with pytest.raises(DurabilityError, match=LOST_WRITE_PATTERN):
        await power_cycle_cluster(tmp_path, 1, CONTROL_ROUNDS, sync_does_nothing=True)


class EmbeddedRun:
    """A process that runs an embedded store and reports its writes over a pipe."""

    def __init__(self, path: Path, number: int, disk: Disk) -> None:
        self._read_fd, write_fd = os.pipe()
        try:
            command = StartEmbedded(str(path / "data"), f"round{number}", disk)
            self.process = start_process(command, path / "embedded.log", write_fd)
        finally:
            os.close(write_fd)

    async def read_reports(self, ledger: Ledger, number: int, serving: asyncio.Event) -> None:
        """Check the store's initial contents against `ledger`, then record its writes until the process dies."""
        contents: dict[bytes, bytes] = {}
        reader = asyncio.StreamReader()
        transport, _ = await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(self._read_fd, "rb")
        )
        try:
            async for line in reader:
                report = Report.parse(line)
                if report.kind == "record":
                    contents[report.key] = report.value
                elif report.kind == "ready":
                    raise_on_violations(number, ledger.find_violations(contents, ledger.floor()))
                    serving.set()
                elif report.kind in ("put", "try_put"):
                    getattr(ledger, report.kind)(report.key, report.value)
                elif report.kind == "try_add":
                    ledger.try_add(report.key)
                else:
                    ledger.add(report.key, report.total)
        finally:
            transport.close()


async def power_cycle_embedded_store(path: Path, rounds: int, *, sync_does_nothing: bool = False) -> Ledger:
    """Cut the power under load. Raise `DurabilityError` if the data contradicts the ledger.

    Each round is checked when the next process starts, so `rounds + 1` processes are needed.
    """
    rng = Random("power loss of an embedded store")
    ledger = Ledger()
    latencies = _sync_latencies(rng)
    for number in range(rounds + 1):
        disk = Disk(sync_s=next(latencies), sync_does_nothing=sync_does_nothing)
        run, serving = EmbeddedRun(path, number, disk), asyncio.Event()
        report_task = asyncio.create_task(run.read_reports(ledger, number, serving))
        try:
            await asyncio.wait(
                [report_task, asyncio.ensure_future(serving.wait())],
                timeout=PATIENCE_S,
                return_when=asyncio.FIRST_COMPLETED,
            )
            assert serving.is_set() or report_task.done(), "the store did not open in time"
            if not report_task.done():
                await wait_for_writes(ledger)
                await asyncio.sleep(rng.uniform(0, POWER_OFF_DELAY_MAX_S))
        except BaseException:
            show_logs(path)
            raise
        finally:
            kill_together([run.process])
            await asyncio.wait([report_task])
        report_task.result()
    return ledger


async def test_embedded_store_keeps_acknowledged_writes_after_power_loss(tmp_path: Path) -> None:
    started_at = time.monotonic()
    ledger = await power_cycle_embedded_store(tmp_path, ROUNDS)
    print_summary("embedded", ledger, started_at)


async def test_check_detects_lost_writes_in_embedded_store_without_syncs(tmp_path: Path) -> None:
    with pytest.raises(DurabilityError, match=LOST_WRITE_PATTERN):
        await power_cycle_embedded_store(tmp_path, CONTROL_ROUNDS, sync_does_nothing=True)


def print_summary(label: str, ledger: Ledger, started_at: float) -> None:
    elapsed_s = time.monotonic() - started_at
    print(
        f"power loss, {label}: {ROUNDS} rounds in {elapsed_s:.1f} s, {ledger.acknowledged} acknowledgements, none lost"
    )
