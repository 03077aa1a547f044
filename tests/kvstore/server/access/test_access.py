"""End-to-end tests of access keys, with a real node and client over local TCP."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S, until
from kvstore import OutcomeUnknown, Refused
from kvstore.protocol import codec
from kvstore.protocol.secret import hash_secret
from kvstore.server.access import admin_keys
from kvstore.system.env import SystemClock, SystemFiles
from tests.kvstore.server.single_node import ADMIN_KEY, SECRET, rejection_code, running_cluster
from tests.support.fakes.server import CLUSTER_ID, FakeCluster, FakeNode


async def test_first_key_makes_authentication_mandatory(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster, cluster.client() as anonymous, cluster.client() as other:
        await other.put(b"a", b"1")
        assert await rejection_code(anonymous.access_add("shop")) == "admin_key_needed"
        secret = await anonymous.access_add("ops", admin=True)  # the response arrives before the disconnect
        for client in (anonymous, other):
            assert await rejection_code(client.get(b"a")) == "unauthenticated"
        async with cluster.client("ops", secret) as ops:
            assert (await ops.get(b"a")) is not None
            shop_secret = await ops.access_add("shop", read=[b"order/"], write=[b"order/"])
            async with cluster.client("shop", shop_secret) as client:
                await client.put(b"order/1", b"")
                assert await rejection_code(client.put(b"user/1", b"")) == "access_denied"
                assert await rejection_code(client.get(b"user/1")) == "access_denied"
                assert [key.name for key in await ops.access_list()] == ["ops", "shop"]
                assert await rejection_code(client.access_list()) == "access_denied"


async def test_wrong_secret_is_rejected_counted_and_not_logged(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster:
        for name, secret in (("ops", "hush" * 8), ("nobody", "hush" * 8)):
            async with cluster.client(name, secret) as client:
                with pytest.raises(Refused) as caught:
                    await client.get(b"a")
                assert str(caught.value).count("unauthenticated") == 1
        assert cluster.node.listener is not None
        assert dict(cluster.node.listener.stats().invalid_input)["unauthenticated"] >= 2
        assert "hush" not in repr(cluster.log.events)


async def test_revoking_permissions_ends_watches_and_connections(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster, cluster.client("ops") as ops:
        secret = await ops.access_add("shop", read=[b"order/", b"user/"], write=[b"order/"])
        async with cluster.client("shop", secret) as shop:
            orders = shop.watch(prefix=b"order/")
            users = shop.watch(prefix=b"user/")
            await shop.put(b"order/1", b"")
            await ops.put(b"user/1", b"")
            assert [(await anext(watch)).key for watch in (orders, users)] == [b"order/1", b"user/1"]
            await ops.access_change("shop", read=[b"order/"])
            await ops.put(b"user/2", b"")
            with pytest.raises(Refused) as caught:
                await anext(users)
            assert caught.value.code == "access_denied"
            await shop.put(b"order/2", b"")
            assert (await anext(orders)).key == b"order/2"
            await ops.access_remove("shop")
            await ops.put(b"order/3", b"")
            with pytest.raises(Refused) as caught:
                await anext(orders)
            assert caught.value.code == "unauthenticated"
            assert await rejection_code(shop.get(b"order/1")) == "unauthenticated"


async def test_secret_can_be_rotated_without_downtime(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster, cluster.client("ops") as ops:
        old_secret = await ops.access_add("shop", read=[b""], write=[b""])
        new_secret = await ops.access_rotate("shop", overlap_s=3600)
        async with cluster.client("shop", old_secret) as old_client, cluster.client("shop", new_secret) as new_client:
            for client in (old_client, new_client):
                await client.put(b"a", b"")
            [_, key] = await ops.access_list()
            await ops.access_end_secret("shop", key.secrets[0].number)
            assert await rejection_code(old_client.get(b"a")) == "unauthenticated"
            await new_client.put(b"a", b"")


async def test_cluster_operations_require_admin_key(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster, cluster.client("ops") as ops:
        secret = await ops.access_add("shop", read=[b"a"], write=[b""])
        async with cluster.client("shop", secret) as shop:
            status = await shop.status()
            assert (status.leader, status.node_id, status.members[0].peer_address) == ("n1", "", "")
            assert (await ops.status()).members[0].peer_address
            for call in (shop.status(digest=True), shop.member_remove("n2"), shop.transfer_leader(), shop.compact(1)):
                assert await rejection_code(call) == "access_denied"
            assert await rejection_code(shop.export()) == "access_denied"


async def test_backup_requires_only_full_read_access(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster, cluster.client("ops") as ops:
        await ops.put(b"a", b"1", lease=(await ops.grant_lease(60)).lease)
        secret = await ops.access_add("backup", read=[b""])
        async with cluster.client("backup", secret) as client:
            summary = await client.backup(tmp_path / "file")
            assert (summary.records, summary.leases) == (1, 1)


async def test_initial_admin_key_applies_only_to_new_cluster(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster:
        async with cluster.client() as anonymous:
            assert await rejection_code(anonymous.put(b"a", b"")) == "unauthenticated"
        async with cluster.client("ops") as ops:
            await ops.access_add("boss", admin=True, secret=SECRET)
            await ops.access_remove("ops")
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster, cluster.client("boss") as boss:
        assert [key.name for key in await boss.access_list()] == ["boss"]


@pytest.mark.integration
async def test_rescue_file_creates_admin_key(tmp_path: Path) -> None:
    path = str(tmp_path / "n1")
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster:
        await until(lambda: cluster.node.machine.access.by_name)
        now_ms = SystemClock.wall_ms()
        admin_keys.write_rescue_file(
            SystemFiles(), path, "late", hash_secret(SECRET), now_ms - admin_keys.RESCUE_TTL_MS - 1
        )
        await until(lambda: not SystemFiles().exists(f"{path}/admin-key.json"))
        admin_keys.write_rescue_file(SystemFiles(), path, "rescue", hash_secret(SECRET), now_ms)
        await until(lambda: not SystemFiles().exists(f"{path}/admin-key.json"))
        async with cluster.client("rescue") as client:
            assert [key.name for key in await client.access_list()] == ["ops", "rescue"]


async def test_write_outcome_is_unknown_if_reconnect_is_rejected() -> None:
    def apply_and_lock_out(node: FakeNode, connection: Any, frame: codec.Write | codec.Read) -> None:
        node.execute(frame)
        node.cluster.cluster_id = "another"
        connection.close()

    async with FakeCluster(1) as cluster, kvstore.connect(cluster.endpoints, cluster_id=CLUSTER_ID) as kv:
        cluster.nodes[0].script.append(apply_and_lock_out)
        with pytest.raises(OutcomeUnknown, match="may have taken effect"):
            await kv.put(b"a", b"")


async def test_client_reloads_secret_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("system.tls.certificates", "client.transport.pool"):
        monkeypatch.setattr(f"kvstore.{module}.POLL_INTERVAL_S", 0.02)
    file = tmp_path / "key"
    file.touch(0o600)
    file.write_text(f"ops:{SECRET}")
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster:
        listener = cluster.node.listener
        assert listener is not None
        async with kvstore.connect(f"kvstore://{cluster.address}?secret_file={file}", timeout_s=PATIENCE_S) as kv:
            secret = await kv.access_rotate("ops", overlap_s=3600)
            before = listener.accepted
            file.write_text(secret)
            await until(lambda: not listener.stats().connections or listener.accepted > before)
            file.write_text("half writ")  # the client keeps the last valid secret
            await kv.access_end_secret("ops", (await kv.access_list())[0].secrets[0].number)
            await kv.put(b"a", b"1")
