"""Unauthorised writes do not reach the log, and a rejection never masks a write that has taken effect."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from msgspec import Raw

import kvstore
from kvstore import OutcomeUnknown
from kvstore.protocol import codec, model
from kvstore.protocol.model import Add, Block, Put, RunCommands, Txn
from kvstore.server.writes import admission_control
from kvstore.server.writes.quota import Quota
from kvstore.state.access.rights import Rights
from tests.kvstore.server.reads.watch_hub_setup import FakeConnection
from tests.kvstore.server.single_node import ADMIN_KEY, SingleNodeCluster, rejection_code, running_cluster
from tests.kvstore.state.model import error_code
from tests.kvstore.state.node import StateNode
from tests.support.fakes.server import FakeCluster, FakeNode

LARGE_VALUE = bytes(500_000)


def send(cluster: SingleNodeCluster, name: str, request: Any, session: int = 0, seq: int = 0) -> asyncio.Future[Any]:
    """Submit a write as the access key `name`. Return a future for its result or `Failure`."""
    connection = FakeConnection()
    future = asyncio.get_running_loop().create_future()
    connection.credential_id = cluster.node.machine.access.by_name[name].number

    def reply(response: codec.ServerFrame) -> None:
        future.set_result(codec.decode_result(response.result) if isinstance(response, codec.Answer) else response)

    frame = codec.Write(1, session, seq, 1, Raw(codec.encode_request(request)))
    cluster.node.handle(frame, reply, connection)  # type: ignore[arg-type]
    return future


async def test_rejected_writes_do_not_reach_log(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster, cluster.client("ops") as ops:
        await ops.access_add("none")
        await ops.access_add("narrow", read=[b"redis/0/own"], write=[b"redis/0/own"])
        before = cluster.node.reporter.status().last_index
        commands = RunCommands(b"redis/", (Block(0, 3, ((b"SET", b"other", LARGE_VALUE),)),))
        for name in ("none", "narrow"):
            for request in (
                Put(b"a", LARGE_VALUE),
                Txn((), (Add(b"a", 1),), ()),
                commands,
                Put(b"redis/0/own", LARGE_VALUE),
            ):
                assert error_code(await send(cluster, name, request)) == "access_denied"
        assert cluster.node.reporter.status().last_index == before


async def test_log_writes_by_read_only_key_are_rate_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission_control, "_READER_BYTES_PER_S", 1.5)  # allows a burst of one small request
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster, cluster.client("ops") as ops:
        await ops.access_add("reader", read=[b""])
        responses = [await send(cluster, "reader", model.OpenSession()) for _ in range(3)]
        assert list(map(type, responses)) == [model.SessionResult, codec.Failure, codec.Failure]


async def test_leader_rechecks_denied_write_after_read_barrier(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster, cluster.client("ops") as ops:
        await ops.access_add("shop")
        barriers: list[Any] = []
        with monkeypatch.context() as patch:
            patch.setattr(cluster.node.raft, "read_index", barriers.append)
            response = send(cluster, "shop", Put(b"a", b""))
        await ops.access_change("shop", write=[b"a"])
        barriers.pop()(None)
        assert isinstance(await response, model.PutResult)


async def test_leader_decodes_and_authorizes_write_once(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster, cluster.client("ops") as ops:
        await ops.access_add("shop", write=[b"a"])
        with (
            mock.patch.object(codec, "decode_batch", side_effect=AssertionError),
            mock.patch.object(Rights, "check", autospec=True, side_effect=Rights.check) as check,
        ):
            assert isinstance(await send(cluster, "shop", Put(b"a", b"")), model.PutResult)
        assert check.call_count == 1


@pytest.mark.parametrize(
    ("change", "code"),
    [
        (model.SetAccess("shop", False, write=(b"b",)), "access_denied"),
        (model.SetAccess("shop", False, write=(), append=(b"a",)), "access_denied"),
        (model.RemoveAccess("shop"), "unauthenticated"),
    ],
)
async def test_revocation_after_admission_applies_equally_on_all_replicas(
    tmp_path: Path, change: model.Mutation, code: str
) -> None:
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster, cluster.client("ops") as ops:
        await ops.access_add("shop", read=[b"a"], write=[b"a"])
        await send(cluster, "shop", Add(b"a", 1))
        await send(cluster, "ops", model.NoteBackup(1, 0, False))  # the leader timestamps this request
        change_result = send(cluster, "ops", change)
        await asyncio.sleep(0)  # the change is now proposed, but not yet applied
        add_result = send(cluster, "shop", Add(b"a", 1))
        assert cluster.node.reporter.queue_lengths()["writes"] == 1, "the write should have passed admission control"
        assert isinstance(await change_result, model.DoneResult)
        assert error_code(await add_result) == code
        leader = cluster.node.machine
        follower = StateNode().machine
        for entry, index, term in cluster.node.raft.storage.wal.entries[: leader.applied_index]:
            follower.apply(index, term, entry[0], entry[1:])
        assert follower.digest() == leader.digest()


async def test_retry_gets_original_response_despite_revocation_or_quota(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster, cluster.client("ops") as ops:
        secret = await ops.access_add("shop", read=[b"n"], write=[b"n"])
        session = (await send(cluster, "shop", model.OpenSession())).session
        first = await send(cluster, "shop", Add(b"n", 1), session, 1)
        await ops.access_change("shop", write=[])
        assert await send(cluster, "shop", Add(b"n", 1), session, 1) == first
        assert error_code(await send(cluster, "shop", Add(b"n", 1), session, 2)) == "access_denied"
        await ops.access_change("shop", write=[b"n"])
        monkeypatch.setattr(cluster.node.components, "quota", Quota(1, cluster.node.machine, cluster.log))
        await ops.put(b"full", b"")
        assert await send(cluster, "shop", Add(b"n", 1), session, 1) == first
        async with cluster.client("shop", secret) as shop:
            assert await rejection_code(shop.add(b"n", 1)) == "quota_exceeded"


@pytest.mark.parametrize("code", ["access_denied", "quota_exceeded"])
async def test_outcome_stays_unknown_if_retry_is_rejected(code: str) -> None:
    def apply_and_disconnect(node: FakeNode, connection: Any, frame: codec.Write | codec.Read) -> None:
        node.execute(frame)
        connection.close()

    def reject(node: FakeNode, connection: Any, frame: codec.Write | codec.Read) -> None:
        connection.reply(codec.Answer(frame.id, Raw(codec.encode_result(model.ErrorResult(code, "no")))))

    async with FakeCluster(1) as cluster, kvstore.connect(cluster.endpoints) as kv:
        cluster.nodes[0].script.extend([apply_and_disconnect, reject])
        with pytest.raises(OutcomeUnknown, match="may have taken effect"):
            await kv.add(b"n", 1)
