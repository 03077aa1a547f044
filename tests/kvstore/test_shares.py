"""One access key cannot exhaust a node's resource pools: other keys keep a share, and admins have a reserve."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec import Raw

from bench.rig.patience import until
from kvstore.protocol import codec, model
from kvstore.protocol.model import GrantLease, OpenSession, Put, Range, RemoveAccess
from kvstore.server.listeners import native
from kvstore.server.reads import reads, watch
from kvstore.server.reads.long_reads import Job, LongReads
from kvstore.server.writes import admission_control
from kvstore.shares import ADMINS, Usage
from kvstore.state import leases, sessions
from kvstore.state.access.keys import NODE
from kvstore.work import SLICE_US, pace
from tests.kvstore.server.fakes import World, time_shares, virtual_environment
from tests.kvstore.server.listeners.native_setup import Setup
from tests.kvstore.server.reads.watch_hub_setup import FakeConnection
from tests.kvstore.server.single_node import ADMIN_KEY, running_cluster
from tests.kvstore.state.model import Call, error_code
from tests.kvstore.state.node import AccessNode


def test_caller_gets_at_most_half_of_remaining_capacity() -> None:
    usage = Usage()
    allocations = []
    for caller in ("first", "second", "third", ADMINS):
        before = usage.total
        while usage.allows(1600, caller):
            usage.add(caller)
        allocations.append(usage.total - before)
    assert allocations == [700, 350, 175, 375]
    assert [Usage().allows(1600, "first", amount) for amount in (700, 701)] == [True, False]


# --- CPU time (see `test_time_shares.py` for whole clusters) ----------------------------------------------------------


def utilisation(busy_callers: tuple[str, ...], light_request_interval_s: float) -> float:
    """Return the fraction of 30 s that `busy_callers` get while a light caller makes periodic requests."""
    world = World()
    steps = 0
    shares = time_shares(world)

    def light_request() -> None:
        shares.charge("light", 0.0001, world.now_s)
        world.call_later(light_request_interval_s, light_request)

    light_request()
    while world.now_s < 30:
        caller = busy_callers[steps % len(busy_callers)]
        may_work = not shares.must_wait(caller, lambda: None)
        world.advance(0.002)
        if may_work:
            shares.charge(caller, 0.002, world.now_s)
            steps += 1
    return steps * 0.002 / 30


def test_busy_caller_is_throttled_only_while_others_are_active() -> None:
    assert utilisation(("orders",), 60.0) > 0.98
    assert utilisation(("orders",), 0.1) > 0.95
    assert utilisation(("orders", "worker"), 0.1) > 0.95
    assert utilisation(("orders", "worker", "users"), 60.0) > 0.99
    assert 0.23 < utilisation(("orders",), 0.002) < 0.28


@pytest.mark.parametrize(("writer", "is_throttled"), [("shop", False), ("backup", True)])
def test_backup_is_not_throttled_for_other_callers_writes(writer: str, is_throttled: bool) -> None:
    world = World()
    shares = time_shares(world)
    for _ in range(1000):
        world.advance(0.001)
        shares.charge("light", 0.0, world.now_s)
        shares.charge_entry(writer, 0.0003, world.now_s)
        shares.refund_changes("backup")
        shares.charge("backup", 0.0006, world.now_s)
    assert (shares.balances["backup"].waited_s > 0) is is_throttled


def test_process_stall_throttles_nobody_and_accounts_are_bounded() -> None:
    world = World()
    shares = time_shares(world)
    for host in range(10_000):
        shares.charge(host, 0.0, world.now_s)
    world.advance(5.0)
    shares.charge_step("unlucky", 0.0)
    assert not shares.waiting
    assert len(shares.balances) <= 4096


# --- replicated pools -------------------------------------------------------------------------------------------------


def count_granted(node: AccessNode, request: Any, credential_id: int, times: int = 20) -> int:
    return sum(not error_code(node.send(request, credential_id)) for _ in range(times))


@pytest.mark.parametrize("operation", [OpenSession(), GrantLease(3_600_000)])
def test_session_and_lease_quota_is_released_on_key_removal(monkeypatch: pytest.MonkeyPatch, operation: Any) -> None:
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 16)
    monkeypatch.setattr(leases, "LEASES_MAX", 16)
    node = AccessNode()
    assert count_granted(node, operation, node.shop) == 7
    node.restart()
    assert [count_granted(node, operation, credential_id) for credential_id in (node.shop, node.mail, node.ops)] == [
        0,
        4,
        5,
    ]
    node.send(RemoveAccess("shop"), node.ops)
    assert node.machine.expiry_due(node.now_ms) or node.machine.lease_expiry_due(node.now_ms)
    for request in (model.ExpireSessions(), model.ExpireLeases()):
        node.send(request, NODE)
    assert not node.machine.expiry_due(node.now_ms)
    assert not node.machine.lease_expiry_due(node.now_ms)
    assert count_granted(node, operation, node.ops) == 7
    assert count_granted(AccessNode(is_open=True), operation, 0) == 16


def test_removing_an_access_key_keeps_records_under_its_leases() -> None:
    node = AccessNode()
    lease = node.send(GrantLease(3_600_000), node.shop).lease
    node.send(Put(b"order/1", b"", lease=lease), node.shop)
    node.send(RemoveAccess("shop"), node.ops)
    node.send(model.ExpireLeases(), NODE)
    assert node.keys() == [b"order/1"]
    node.send(model.Delete(b"order/1"), node.ops)
    node.send(model.ExpireLeases(), NODE)
    assert node.machine.describe(False)["leases"] == 0


def test_cached_session_responses_are_limited_per_access_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "ALL_RESPONSES_BYTES_MAX", 160_000)
    node = AccessNode()
    node.send(Put(b"order/1", bytes(10_000)), node.shop)
    session_ids = [node.send(OpenSession(), node.shop).session for _ in range(8)]
    codes = [error_code(node.send(Range(b"order/1"), node.shop, session, 1)) for session in session_ids]
    assert codes == [""] * 7 + ["session_full"]
    node.restart()
    assert error_code(node.send(Range(b"order/1"), node.shop, session_ids[7], 1)) == "session_full"
    assert not error_code(node.send(Put(b"mail/1", b""), node.mail, node.send(OpenSession(), node.mail).session, 1))
    assert not error_code(node.apply(Call(Range(b"order/1"), session_ids[0], 2, 2, node.shop))[0]), (
        "acknowledging a response should free its space"
    )


# --- per-node pools ---------------------------------------------------------------------------------------------------

GET = Raw(codec.encode_request(Range(b"a")))
PUT = Raw(codec.encode_request(Put(b"a", b"")))
EXPORT = Raw(codec.encode_request(model.Export(0, 0, 1)))


@pytest.mark.parametrize(
    ("frame", "expected"),
    [
        (lambda number: codec.Read(number, codec.ReadLevel.LINEARIZABLE, 0, GET), [7, 4, 5]),
        (lambda number: codec.Read(number, codec.ReadLevel.LOCAL, 0, GET), [7, 4, 5]),
        (lambda number: codec.Write(number, 0, 0, 0, PUT), [7, 3, 20]),
        (
            lambda number: codec.Watch(number, b"a", None, 0, False, True, True, False, model.WATCH_WINDOW_BYTES_MIN),
            [7, 4, 5],
        ),
    ],
    ids=["reads", "local reads", "writes", "watches"],
)
async def test_node_queues_are_shared_between_access_keys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, frame: Any, expected: list[int]
) -> None:
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster, cluster.client("ops") as ops:
        for name in ("first", "second"):
            await ops.access_add(name, read=[b""], write=[b""])
        monkeypatch.setattr(reads, "PENDING_READS_MAX", 16)
        monkeypatch.setattr(watch, "WATCHES_MAX", 16)
        monkeypatch.setattr(admission_control, "PENDING_BYTES_MAX", 16 * 512)
        for _ in range(2):  # the second round shows that everything was released
            connections = [send_frames(cluster, name, frame, 20) for name in ("first", "second", "ops")]
            await until(lambda connections=connections: all(len(connection.sent) >= 20 for connection in connections))  # type: ignore[misc]
            assert [20 - count_failures(connection) for connection in connections] == expected
            for connection in connections:
                cluster.node.connection_closed(connection)  # type: ignore[arg-type]


def send_frames(cluster: Any, name: str, frame: Any, times: int) -> FakeConnection:
    """Deliver frames to the node in one loop iteration, on behalf of the access key `name`."""
    connection = FakeConnection()
    connection.credential_id = cluster.node.machine.access.by_name[name].number
    for number in range(1, times + 1):
        cluster.node.handle(frame(number), connection.sent.append, connection)
    return connection


def count_failures(connection: FakeConnection) -> int:
    return sum(isinstance(response, codec.Failure) for response in connection.sent)


async def test_reads_are_interleaved_and_admins_have_an_export_slot(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster, cluster.client("ops") as ops:
        for name in ("first", "second"):
            await ops.access_add(name, read=[b""])
            await ops.put(name.encode(), b"")
        heavy = send_frames(cluster, "first", lambda number: codec.Read(number, codec.ReadLevel.LOCAL, 0, GET), 2000)
        light = send_frames(cluster, "second", lambda number: codec.Read(number, codec.ReadLevel.LOCAL, 0, GET), 1)
        while not light.sent:
            await asyncio.sleep(0)
        assert len(heavy.sent) < 2000
        for name, expected in (("first", 2), ("second", 1), ("ops", 1)):
            connection = send_frames(
                cluster, name, lambda number: codec.Read(number, codec.ReadLevel.LOCAL, 0, EXPORT), 4
            )
            await until(lambda connection=connection: len(connection.sent) == 4)  # type: ignore[misc]
            assert 4 - count_failures(connection) == expected


def test_connections_are_shared_between_access_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(native, "CONNECTIONS_MAX", 16)
    setup = Setup()
    open_counts = []
    for setup.node.next_share_owner in (2, 3, ADMINS):
        callers = [setup.connect(send_hello=False) for _ in range(8)]
        for caller in callers:
            caller.send(codec.Hello(1, codec.PROTOCOL_VERSION))
        setup.world.advance(0.1)
        open_counts.append(sum(not caller.is_closed for caller in callers))
    assert open_counts == [7, 4, 5]


def test_connection_buffers_are_shared_between_access_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(native, "BUFFERS_BYTES_MAX", 1_600_000)
    setup = Setup()
    open_counts = []
    partial_frame = (1_000_000).to_bytes(4, "big") + bytes(99_000)
    for setup.node.next_share_owner in (2, 3, ADMINS):
        callers = [setup.connect() for _ in range(10)]
        for caller in callers:
            caller.transport.write(partial_frame)
            setup.world.advance(0.1)
        open_counts.append(sum(not caller.is_closed for caller in callers))
    assert open_counts == [7, 3, 10]


def test_long_reads_are_scheduled_per_key_not_per_connection() -> None:
    world = World()
    order = list[int]()
    long_reads = LongReads(
        virtual_environment(world), cast(Any, SimpleNamespace(compacted_revision=0)), time_shares(world)
    )

    def read(caller: int) -> None:
        pace(2 * SLICE_US)
        order.append(caller)

    for caller in (2, 2, 2, 2, 3):
        long_reads.run(object(), Job(partial(read, caller), pytest.fail, cpu_account=caller))  # type: ignore[arg-type]
    world.run_pending()
    assert order == [2, 3, 2, 2, 2]
