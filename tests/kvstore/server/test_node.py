"""`ServerNode` with a fake Raft node: request handling, reads, identity, startup and shutdown."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import AsyncIterator, Callable, Iterable
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
import pytest_asyncio
from msgspec import Raw

import kvstore
from bench.rig.patience import PATIENCE_S, until
from kvstore.protocol import codec, model
from kvstore.protocol.addresses import is_loopback_address
from kvstore.protocol.errors import KvError, Refused, StartupError, Unavailable
from kvstore.raft.membership.bootstrap import bootstrap_hash, derive_cluster_id
from kvstore.server.identity import DataDirectory, Meta, check_name
from kvstore.server.listeners.native import NativeListener
from kvstore.server.node import ServerNode
from kvstore.server.reads import reads as reads_module
from kvstore.server.reads.reads import PendingRead, Reads
from kvstore.server.writes.maintenance import Maintenance
from kvstore.system.env import Environment, SystemFiles
from tests.kvstore.server.fakes import FakeRaft, RecordingLog, RecordingReply, World, time_shares, virtual_environment
from tests.kvstore.server.single_node import CLUSTER_ID, create_node


@pytest_asyncio.fixture
async def node_and_raft(tmp_path: Path) -> AsyncIterator[tuple[ServerNode, FakeRaft]]:
    raft = FakeRaft(auto_complete=True)
    node = create_node(tmp_path, raft)
    await node.start()
    yield node, raft
    await node.stop()


async def send(node: ServerNode, frame: codec.ClientFrame) -> codec.ServerFrame:
    response: asyncio.Future[codec.ServerFrame] = asyncio.get_running_loop().create_future()
    node.handle(frame, response.set_result)
    return await asyncio.wait_for(response, PATIENCE_S)


def write(request: model.Mutation, session: int = 1, seq: int = 1) -> codec.Write:
    return codec.Write(7, session, seq, 1, Raw(codec.encode_request(request)))


def read(key: bytes, level: int = codec.ReadLevel.LINEARIZABLE, min_revision: int = 0) -> codec.Read:
    return codec.Read(8, level, min_revision, Raw(codec.encode_request(model.Range(key))))


def failure_code(frame: codec.ServerFrame) -> str:
    assert isinstance(frame, codec.Failure), frame
    return frame.code


def result_of(frame: codec.ServerFrame) -> model.Result:
    assert isinstance(frame, codec.Answer), frame
    return codec.decode_result(frame.result)


# --- requests ---------------------------------------------------------------------------------------------------------


async def test_read_returns_written_value(node_and_raft: tuple[ServerNode, FakeRaft]) -> None:
    node, _ = node_and_raft
    assert result_of(await send(node, write(model.Put(b"k", b"v")))) == model.PutResult(1)
    for level in (codec.ReadLevel.LINEARIZABLE, codec.ReadLevel.LOCAL):
        result = result_of(await send(node, read(b"k", level)))
        assert result == model.RangeResult(1, (model.Record(b"k", b"v", 1, 1, 1),), 1)


@pytest.mark.parametrize(
    ("frame", "code"),
    [
        (write(model.Put(b"", b"v")), "key_empty"),
        (write(model.Put(b"k" * 5000, b"v")), "key_too_large"),
        (write(model.Put(b"k", b"v" * (model.VALUE_BYTES_MAX + 1))), "value_too_large"),
        (write(model.Txn(success=(model.Put(b"k", b""),) * (model.TXN_OPERATIONS_MAX + 1))), "too_many_operations"),
        (write(model.ExpireSessions()), "invalid_request"),
        (write(model.ExpireLeases()), "invalid_request"),
        (write(model.GrantLease(999)), "invalid_request"),
        (write(model.GrantLease(1000, -1)), "invalid_request"),
        (write(model.KeepLease(0)), "invalid_request"),
        (write(model.Put(b"a", b"", 1 << 63)), "invalid_request"),
        (write(model.Put(b"k", b"v"), session=-1), "invalid_request"),
        (write(model.Put(b"k", b"v"), seq=2**63), "invalid_request"),
        (codec.Write(7, 1, 1, 1, Raw(b"\xc1")), "invalid_request"),
        (codec.Write(7, 1, 1, 1, Raw(b"\x92\x63\x01")), "invalid_request"),
        (codec.Read(8, 0, 0, Raw(codec.encode_request(model.Put(b"k", b"v")))), "invalid_request"),
        (codec.Read(8, 9, 0, Raw(codec.encode_request(model.Range(b"k")))), "invalid_request"),
        (codec.Read(8, 0, 0, Raw(codec.encode_request(model.Range(b"k", limit=-1)))), "invalid_range"),
    ],
)
async def test_bad_request_is_rejected_and_not_written_to_log(
    node_and_raft: tuple[ServerNode, FakeRaft], frame: codec.ClientFrame, code: str
) -> None:
    node, raft = node_and_raft
    result = result_of(await send(node, frame))
    assert isinstance(result, model.ErrorResult)
    assert result.code == code
    assert raft.machine.batches == []


async def test_follower_redirects_writes_and_admin_requests_to_leader(
    node_and_raft: tuple[ServerNode, FakeRaft],
) -> None:
    node, raft = node_and_raft
    raft.lose_leadership(to="n2")
    frames = [write(model.Put(b"k", b"v")), codec.MemberRemove(9, "n2"), codec.TransferLeader(9)]
    for frame in frames:
        response = await send(node, frame)
        assert isinstance(response, codec.Failure)
        assert (response.code, response.leader) == ("not_leader", "127.0.0.1:12")
    raft.leader = ""
    response = await send(node, write(model.Put(b"k", b"v")))
    assert isinstance(response, codec.Failure)
    assert (response.code, response.leader) == ("no_leader", "")
    assert raft.calls == []


async def test_node_with_failed_disk_rejects_writes_but_serves_local_reads(
    node_and_raft: tuple[ServerNode, FakeRaft],
) -> None:
    node, raft = node_and_raft
    await send(node, write(model.Put(b"k", b"v")))
    raft.lose_leadership(to="")
    raft.failure = Unavailable("this node's disk is full", code="storage_failed")
    response = await send(node, write(model.Put(b"k", b"w")))
    assert isinstance(response, codec.Failure)
    assert (response.code, response.message) == ("storage_failed", "this node's disk is full")
    assert isinstance(result_of(await send(node, read(b"k", codec.ReadLevel.LOCAL))), model.RangeResult)


async def test_status_includes_digest_only_on_request(node_and_raft: tuple[ServerNode, FakeRaft]) -> None:
    node, raft = node_and_raft
    response = await send(node, codec.StatusRequest(3))
    assert isinstance(response, codec.StatusAnswer)
    status = response.status
    assert (status.name, status.cluster_id, status.role, status.leader) == ("n1", CLUSTER_ID, "leader", "n1")
    assert (status.leader_client_address, status.members, status.digest) == ("127.0.0.1:11", raft.members, "")
    response = await send(node, codec.StatusRequest(3, digest=True))
    assert isinstance(response, codec.StatusAnswer)
    assert response.status.digest == "digest-0"


async def test_membership_requests_and_errors_pass_through(node_and_raft: tuple[ServerNode, FakeRaft]) -> None:
    node, raft = node_and_raft
    add = codec.MemberAdd(9, CLUSTER_ID, "n4", "127.0.0.1:4", "127.0.0.1:14", "d")
    assert await send(node, add) == codec.AdminAnswer(9, raft.members)
    await send(node, codec.MemberPromote(9, "n4"))
    await send(node, codec.MemberRemove(9, "n4"))
    await send(node, codec.TransferLeader(9, "n2"))
    learner = model.Member("n4", "127.0.0.1:4", "127.0.0.1:14", "d", voter=False)
    assert raft.calls == [("add_learner", learner), ("promote", "n4"), ("remove", "n4"), ("transfer", "n2")]
    await send(node, codec.MemberRemove(9, "n4", force=True))
    assert raft.calls[-1] == ("remove", "n4", "force")
    raft.admin_error = Refused("two of three are down", code="would_lose_quorum")
    response = await send(node, codec.MemberRemove(9, "n2"))
    assert response == codec.Failure(9, "would_lose_quorum", "two of three are down")
    assert failure_code(await send(node, msgspec.structs.replace(add, cluster_id="other"))) == "wrong_cluster"


async def test_new_member_must_support_cluster_version(
    node_and_raft: tuple[ServerNode, FakeRaft], monkeypatch: pytest.MonkeyPatch
) -> None:
    node, raft = node_and_raft
    add = codec.MemberAdd(9, CLUSTER_ID, "n4", "127.0.0.1:4", "127.0.0.1:14", "d")
    for frame in (add, codec.MemberPromote(9, "n4")):
        raft.required_version = 0
        await send(node, frame)
        assert raft.required_version == node.machine.version
    raft.calls.clear()
    raft.term = 2  # unapplied entries from the previous leader could raise the version
    for frame in (add, codec.MemberPromote(9, "n4")):
        assert failure_code(await send(node, frame)) == "membership_busy"
    raft.term = 1
    monkeypatch.setattr(Maintenance, "is_raising_version", True)
    for frame in (add, codec.MemberPromote(9, "n4")):
        assert failure_code(await send(node, frame)) == "membership_busy"
    assert raft.calls == []
    await send(node, codec.MemberRemove(9, "n4"))
    assert raft.calls == [("remove", "n4")]


async def test_hello_checks_protocol_version_and_cluster_id(node_and_raft: tuple[ServerNode, FakeRaft]) -> None:
    node, _ = node_and_raft
    assert await send(node, codec.Hello(1, 2, CLUSTER_ID)) == codec.Welcome(1, 2, CLUSTER_ID, "n1", "127.0.0.1:11")
    for hello, code in ((codec.Hello(1, 9), "version_mismatch"), (codec.Hello(1, 2, "other"), "wrong_cluster")):
        response = await send(node, hello)
        assert isinstance(response, codec.Failure)
        assert (response.id, response.code) == (0, code)


# --- start and stop ---------------------------------------------------------------------------------------------------


async def test_stopping_leader_transfers_leadership_and_finishes_requests(tmp_path: Path) -> None:
    raft = FakeRaft()
    node = create_node(tmp_path, raft)
    await node.start()
    assert node.listener is not None
    host, port = node.listener.address.rsplit(":", 1)
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(codec.encode_frame(codec.Hello(1, 2)) + codec.encode_frame(write(model.Put(b"k", b"v"))))
    await until(lambda: raft.proposed)
    stop_task = asyncio.create_task(node.stop())
    await until(lambda: raft.calls)
    assert raft.calls == [("transfer", "")]
    raft.commit()
    await asyncio.wait_for(stop_task, PATIENCE_S)
    frames = [codec.decode_server_frame(body) for body in codec.FrameReader().feed(await reader.read())]
    assert [type(frame) for frame in frames] == [codec.Welcome, codec.Answer]
    writer.close()
    await writer.wait_closed()
    assert not raft.running
    second = create_node(tmp_path, FakeRaft())
    await second.start()  # the directory can be used again
    await second.stop()


async def test_stopping_node_is_live_but_not_ready(tmp_path: Path) -> None:
    raft = FakeRaft()
    node = create_node(tmp_path, raft, http_listen="127.0.0.1:0")
    await node.start()
    assert node.http is not None
    host, port = node.http.address.rsplit(":", 1)

    async def get(path: str) -> bytes:
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(b"GET %s HTTP/1.0\r\n\r\n" % path.encode())
        response = await reader.read()
        writer.close()
        await writer.wait_closed()
        return response

    assert b" 200 " in await get("/readyz")
    node.handle(write(model.Put(b"k", b"v")), RecordingReply())
    await until(lambda: raft.proposed)
    stop_task = asyncio.create_task(node.stop())
    await until(lambda: raft.calls)  # the node is now waiting for that write
    assert failure_code(await send(node, read(b"k"))) == "shutting_down"
    for path in ("/readyz", "/health"):
        text = await get(path)
        assert b" 503 " in text
        assert b"shutting down" in text
    assert b" 200 " in await get("/livez")
    raft.commit()
    await asyncio.wait_for(stop_task, PATIENCE_S)


async def test_stopped_node_rejects_requests(tmp_path: Path) -> None:
    node = create_node(tmp_path, FakeRaft())
    await node.start()
    await node.stop()
    await node.stop()
    assert failure_code(await send(node, read(b"k"))) == "shutting_down"


async def test_invalid_options_fail_startup_and_release_resources(tmp_path: Path) -> None:
    raft = FakeRaft()
    node = create_node(tmp_path, raft)
    await node.start()
    assert node.listener is not None
    used_address = node.listener.address
    cases: list[tuple[dict[str, object], str]] = [
        ({}, "data_dir_in_use"),
        ({"data_dir": str(tmp_path / "other"), "client_listen": used_address}, "address_in_use"),
        ({"data_dir": str(tmp_path / "other"), "client_listen": "0.0.0.0:0"}, "address_not_loopback"),
        ({"data_dir": str(tmp_path / "other"), "peer_listen": "10.0.0.1:7411"}, "address_not_loopback"),
        ({"data_dir": str(tmp_path / "other"), "client_listen": "nonsense"}, "startup_failed"),
        ({"data_dir": str(tmp_path / "other"), "name": "a/b"}, "startup_failed"),
        ({"data_dir": str(tmp_path / "new"), "cluster_id": ""}, "startup_failed"),
    ]
    for overrides, code in cases:
        other = FakeRaft()
        with pytest.raises(StartupError) as caught:
            await create_node(tmp_path, other, **overrides).start()
        assert caught.value.code == code
        assert not other.running
    await node.stop()
    for overrides in (
        {"name": "n2"},
        {"cluster_id": "another"},
        {"founding_id": bootstrap_hash(["n1", "n2"], "another token")},
    ):
        with pytest.raises(StartupError) as caught:
            await create_node(tmp_path, FakeRaft(), **overrides).start()
        assert caught.value.code == "data_dir_mismatch"
    async with kvstore.open_embedded(tmp_path / "embedded" / "n1"):
        pass
    with pytest.raises(StartupError, match="restore a backup with --name n1"):
        await create_node(tmp_path / "embedded", FakeRaft()).start()
    restarted = create_node(tmp_path, FakeRaft(), cluster_id="")  # the id is read from the data directory
    await restarted.start()
    assert restarted.reporter.status().cluster_id == CLUSTER_ID
    await restarted.stop()


async def test_failed_first_start_can_be_retried_with_different_options(tmp_path: Path) -> None:
    holder = create_node(tmp_path, FakeRaft(), data_dir=str(tmp_path / "holder"))
    await holder.start()
    assert holder.listener is not None
    first = FakeRaft()
    with pytest.raises(StartupError) as caught:
        await create_node(tmp_path, first, client_listen=holder.listener.address).start()
    assert caught.value.code == "address_in_use"
    assert not first.running
    assert not (tmp_path / "n1" / "META").exists()
    wal_files = [(path, path.read_bytes()) for path in (tmp_path / "n1" / "wal").iterdir()]
    assert wal_files, "the first start should have created the log"
    corrected = create_node(tmp_path, FakeRaft(), cluster_id=bootstrap_hash(["n1", "n2"], "the right token"))
    await corrected.start()
    assert (tmp_path / "n1" / "META").exists()
    assert [(path, path.read_bytes()) for path in (tmp_path / "n1" / "wal").iterdir()] == wal_files
    await corrected.stop()
    await holder.stop()


async def test_failure_to_write_meta_releases_resources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def no_space(_self: SystemFiles, path: str, _data: bytes) -> None:
        raise OSError(errno.ENOSPC, "no space left", path)

    raft = FakeRaft()
    address = ""
    node = create_node(tmp_path, raft)
    start = NativeListener.start

    async def recording_start(listener: NativeListener, listen_address: str) -> None:
        nonlocal address
        await start(listener, listen_address)
        address = listener.address

    with monkeypatch.context() as patched:
        patched.setattr(SystemFiles, "replace", no_space)
        patched.setattr(NativeListener, "start", recording_start)
        with pytest.raises(StartupError) as caught:
            await node.start()
    assert "META" in caught.value.message
    assert not raft.running
    assert node.listener is None
    assert failure_code(await send(node, read(b"k"))) == "unavailable"
    restarted = create_node(tmp_path, FakeRaft(), client_listen=address)  # the directory and address were released
    await restarted.start()
    await restarted.stop()


@pytest.mark.parametrize("filename", ["important.txt", "wal/notes", "state/notes", "wal/notes.wal", ".hidden"])
async def test_directory_with_foreign_files_is_left_unchanged(tmp_path: Path, filename: str) -> None:
    path = tmp_path / "n1" / filename
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    raft = FakeRaft()
    with pytest.raises(StartupError, match=f"is not empty.*{filename}") as caught:
        await create_node(tmp_path, raft).start()
    assert caught.value.code == "data_dir_not_empty"
    assert not raft.started
    assert sorted(path.parent.iterdir()) == [path], "no files should be created, including the lock file"


async def test_startup_tolerates_leftover_files_and_lost_found(tmp_path: Path) -> None:
    async with kvstore.open_embedded(tmp_path) as store:
        await store.put(b"k", b"v")
    for name in ("META", "META.tmp", "wal/next.tmp", "state/CURRENT.tmp"):
        (tmp_path / name).touch()
    (tmp_path / "META").unlink()
    for name in ("lost+found", "state/state-3", "state/checkpoint-4"):
        (tmp_path / name).mkdir()
    DataDirectory(SystemFiles(), str(tmp_path)).close()
    async with kvstore.open_embedded(tmp_path) as store:
        assert (await store.get(b"k")) is not None


@pytest.mark.parametrize("leftovers", [(), ("segment.tmp", "notes.wal")])
async def test_claimed_directory_without_its_log_is_rejected(tmp_path: Path, leftovers: tuple[str, ...]) -> None:
    node = create_node(tmp_path, FakeRaft())
    await node.start()
    await node.stop()
    wal = tmp_path / "n1" / "wal"
    for path in wal.iterdir():
        path.unlink()
    for name in leftovers:
        (wal / name).touch()
    if not leftovers:
        wal.rmdir()
    raft = FakeRaft()
    with pytest.raises(StartupError) as caught:
        await create_node(tmp_path, raft).start()
    assert caught.value.code == "wal_damaged"
    assert str(wal) in caught.value.message
    assert not raft.started


async def test_any_flipped_bit_in_meta_is_detected(tmp_path: Path) -> None:
    path = tmp_path / "n1"
    directory = DataDirectory(SystemFiles(), str(path))
    directory.claim(Meta.of("n1", "x", ("parent",), ("a", "b")))
    original = (path / "META").read_bytes()
    assert directory.meta().ancestors == ("parent",)
    for bit in range(8 * len(original)):
        flipped = bytearray(original)
        flipped[bit // 8] ^= 1 << bit % 8
        (path / "META").write_bytes(flipped)
        with pytest.raises(StartupError) as caught:
            directory.meta()
        assert caught.value.code in ("state_damaged", "data_format_newer"), flipped
    directory.close()


async def test_insecure_allows_any_address_with_warning(tmp_path: Path) -> None:
    log = RecordingLog()
    node = create_node(tmp_path, FakeRaft(), log, client_listen="0.0.0.0:0", insecure=True)
    await node.start()
    await node.stop()
    assert log.names() == ["insecure_listener"]


def test_newer_or_damaged_meta_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "n1"
    for content, code in (
        (b'{"format":5,"name":"n1","cluster_id":"x","more":1}', "data_format_newer"),
        (b'{"format":2,"name":"n1","cluster_id":"x"}', "state_damaged"),
        (b'{"format":2,"name":"n1","cluster_id":"y","checksum":"3f16bd10"}', "state_damaged"),
        (b'{"format":1', "state_damaged"),
        (b'{"format":1,"name":7,"cluster_id":"x"}', "state_damaged"),
    ):
        directory = DataDirectory(SystemFiles(), str(path))
        (path / "META").write_bytes(content)
        with pytest.raises(StartupError) as caught:
            directory.check("n1", "x")
        assert caught.value.code == code
        assert (path / "META").read_bytes() == content
        directory.close()


def test_bootstrap_hash_depends_on_names_and_token() -> None:
    assert bootstrap_hash(["b", "a"], "t") == bootstrap_hash(["a", "b"], "t")
    ids = {bootstrap_hash(*case) for case in ((["a", "b"], "t"), (["ab"], "t"), (["a"], "bt"), (["a", "b"], "u"))}
    assert len(ids) == 4


def test_cluster_id_derivation_is_stable() -> None:
    assert bootstrap_hash(["n1", "n2", "n3"], "t") == "fafa398cdd6c4cf3dc38bf58bf5c21b1"
    assert (
        derive_cluster_id(CLUSTER_ID, ["a", "b"])
        == derive_cluster_id(CLUSTER_ID, ["b", "a"])
        != derive_cluster_id(CLUSTER_ID, ["a", "c"])
    )


@pytest.mark.parametrize("address", ["127.0.0.1:1", "127.9.9.9:1", "localhost:1", "[::1]:1"])
def test_loopback_address_is_recognised(address: str) -> None:
    assert is_loopback_address(address)


@pytest.mark.parametrize("address", ["0.0.0.0:1", "[::]:1", "10.1.1.1:1", "example.org:1", "127.evil.example:1"])
def test_external_address_is_not_loopback(address: str) -> None:
    assert not is_loopback_address(address)


@pytest.mark.parametrize("address", ["[::1", "[::1:1", "::1]:1", "[]:1", "h:65536", "h:"])
def test_malformed_address_is_rejected(address: str) -> None:
    with pytest.raises(StartupError, match="specify the address as host:port") as caught:
        is_loopback_address(address)
    assert caught.value.code == "startup_failed"


def test_invalid_node_names_are_rejected() -> None:
    assert check_name("node-1.a_B") == "node-1.a_B"
    for name in ("", "a b", "ä", "a/b", "x" * 65):
        with pytest.raises(StartupError):
            check_name(name)


# --- reads ------------------------------------------------------------------------------------------------------------


class ReadSetup:
    def __init__(self) -> None:
        self.world = World()
        self.raft = FakeRaft()
        self.responses = RecordingReply()
        self.env: Environment = virtual_environment(self.world)
        time = time_shares(self.world)
        self.reads = Reads(self.env, self.raft, self.raft.machine, self._failure, int, int, Mock(), Mock(), time)  # type: ignore[arg-type]
        self.raft.on_applied = self.reads.applied

    @staticmethod
    def _failure(request_id: int, error: KvError) -> codec.Failure:
        return codec.Failure(request_id, error.code, error.message)

    def pending_read(self, request_id: int, connection: object = None) -> PendingRead:
        return PendingRead(request_id, model.Range(b"k"), self.responses, connection)  # type: ignore[arg-type]


@pytest.fixture
def setup() -> ReadSetup:
    return ReadSetup()


def test_reads_in_one_iteration_share_barrier(setup: ReadSetup) -> None:
    for request_id in (1, 2, 3):
        setup.reads.linearizable(setup.pending_read(request_id))
    setup.world.run_pending()
    assert len(setup.raft.barriers) == 1
    setup.reads.linearizable(setup.pending_read(4))
    setup.world.run_pending()
    for request_id in range(5, 50):
        setup.reads.linearizable(setup.pending_read(request_id))
        setup.world.run_pending()
    assert len(setup.raft.barriers) == reads_module.ROUNDS_MAX
    setup.raft.confirm()
    assert setup.responses.ids == [1, 2, 3]
    setup.world.run_pending()
    setup.raft.confirm()
    assert setup.responses.ids == [1, 2, 3, 4]
    setup.raft.confirm()
    assert setup.responses.ids == list(range(1, 50))
    assert setup.reads.waiting == 0


def test_failed_barrier_fails_its_reads(setup: ReadSetup) -> None:
    setup.reads.linearizable(setup.pending_read(1))
    setup.world.run_pending()
    setup.raft.confirm(Unavailable("no quorum", code="no_leader"))
    assert setup.responses.failure().code == "no_leader"


def test_local_read_waits_for_min_revision_until_timeout(setup: ReadSetup) -> None:
    setup.raft.is_leader = False
    setup.reads.local(setup.pending_read(1), 0)
    setup.world.run_pending()
    assert setup.responses.ids == [1]
    setup.reads.local(setup.pending_read(2), 1)
    setup.reads.local(setup.pending_read(3), 2)
    setup.world.advance(reads_module.CATCH_UP_TIMEOUT_S / 2)
    assert setup.responses.ids == [1]
    setup.raft.machine.revision = 1
    setup.reads.applied()
    assert setup.responses.ids == [1, 2]
    setup.world.advance(0.2)  # a replica that stays half a second behind must not hold its clients
    assert setup.responses.ids == [1, 2, 3]
    assert setup.responses.failure().code == "unavailable"
    assert setup.reads.waiting == 0


def test_leader_below_min_revision_responds_after_barrier(setup: ReadSetup) -> None:
    setup.reads.local(setup.pending_read(1), 2)
    setup.world.advance(2 * reads_module.CATCH_UP_TIMEOUT_S)
    assert setup.responses.ids == []
    setup.raft.confirm()
    assert (setup.responses.ids, setup.reads.waiting) == ([1], 0)


def test_reads_in_one_iteration_are_prefetched_together(monkeypatch: pytest.MonkeyPatch) -> None:
    setup = ReadSetup()
    prefetched = []

    def prefetch(requests: Iterable[model.Read]) -> None:
        prefetched.append(len(list(requests)))
        raise OSError("the disk is gone")  # ignored, because any affected read will hit the error itself

    monkeypatch.setattr(setup.raft.machine, "prefetch", prefetch)
    for request_id in (1, 2, 3):
        setup.reads.local(setup.pending_read(request_id), 0)
    setup.world.run_pending()
    for request_id in (4, 5):
        setup.reads.linearizable(setup.pending_read(request_id))
    setup.world.run_pending()
    setup.raft.confirm()
    setup.reads.local(setup.pending_read(6), 0)
    setup.world.run_pending()
    assert prefetched == [3, 2]
    assert setup.responses.ids == [1, 2, 3, 4, 5, 6]


def test_burst_of_reads_is_served_in_slices(setup: ReadSetup) -> None:
    count = 3 * reads_module.SLICE_READS
    for request_id in range(1, count + 1):
        setup.reads.linearizable(setup.pending_read(request_id))
    setup.world.run_pending()
    setup.raft.confirm()
    assert len(setup.responses.frames) == reads_module.SLICE_READS
    setup.world.run_pending()
    assert setup.responses.ids == list(range(1, count + 1))


def test_slow_reads_are_served_one_per_slice(setup: ReadSetup, monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, a count has a small response but scans many records."""
    read = setup.raft.machine.read

    def long_read(request: model.Read, log_time_ms: int = 0) -> bytes:
        setup.world.now_s += reads_module.SLICE_S
        return read(request, log_time_ms)

    monkeypatch.setattr(setup.raft.machine, "read", long_read)
    for request_id in (1, 2, 3):
        setup.reads.linearizable(setup.pending_read(request_id))
    setup.world.run_pending()
    setup.raft.confirm()
    assert setup.responses.ids == [1]
    setup.world.run_pending()
    assert setup.responses.ids == [1, 2]
    setup.world.run_pending()
    assert setup.responses.ids == [1, 2, 3]


def test_reads_of_congested_connection_are_postponed() -> None:
    class CongestedConnection:
        credential_id = 0
        congested = True
        postponed: list[Callable[[], object]] = []  # noqa: RUF012

        def postpone(self, work: Callable[[], object]) -> None:
            self.postponed.append(work)

    setup = ReadSetup()
    connection = CongestedConnection()
    setup.reads.linearizable(setup.pending_read(1, connection))
    setup.reads.linearizable(setup.pending_read(2))
    setup.world.run_pending()
    setup.raft.confirm()
    assert setup.responses.ids == [2]
    connection.postponed[0]()
    assert setup.responses.ids == [2, 1]


def test_postponed_read_is_not_served_from_reopened_state() -> None:
    """That state may be older than the read's barrier."""
    setup = ReadSetup()
    postponed = list[Callable[[], object]]()
    connection = SimpleNamespace(credential_id=0, congested=True, postpone=postponed.append)
    setup.reads.linearizable(setup.pending_read(1, connection))
    setup.world.run_pending()
    setup.raft.confirm()
    setup.reads.stop()
    [resume] = postponed
    resume()
    assert setup.responses.failure().code == "shutting_down"


def test_too_many_waiting_reads_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reads_module, "PENDING_READS_MAX", 3)
    setup = ReadSetup()
    for request_id in range(1, 5):
        setup.reads.linearizable(setup.pending_read(request_id))
    assert setup.responses.ids == [4]
    assert setup.responses.failure().code == "overloaded"


def test_stop_responds_to_every_pending_read(setup: ReadSetup) -> None:
    setup.reads.linearizable(setup.pending_read(1))
    setup.world.run_pending()
    setup.reads.linearizable(setup.pending_read(2))
    setup.reads.local(setup.pending_read(3), 9)
    setup.reads.stop()
    assert setup.responses.ids == [2, 3]
    setup.raft.confirm(Unavailable("stopping", code="shutting_down"))
    assert setup.responses.ids == [2, 3, 1]
