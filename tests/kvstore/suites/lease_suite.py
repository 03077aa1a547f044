"""Lease contract tests, shared by the embedded store and a real cluster (see `client_suite.py`)."""

from __future__ import annotations

import asyncio

import pytest

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from kvstore import Add, Client, Put
from tests.kvstore.suites.client_suite import ClientSuite, KvFactory, assert_rejected

# Short enough to wait for, yet a lease that is being renewed survives a stall of almost two seconds.
TTL_S = 3.0
# An allowance for late expiry: the leader checks once a second and must then commit an entry.
EXPIRY_SLACK_S = 3.0


class LeaseSuite(ClientSuite):
    async def test_revoking_lease_deletes_its_keys(self, kv: Client, prefix: bytes) -> None:
        lease = (await kv.grant_lease(60.0)).lease
        await kv.put(prefix + b"a", b"1", lease=lease)
        await kv.txn(success=[Put(prefix + b"b", b"2", lease=lease), Put(prefix + b"c", b"3")])
        status = await kv.lease_status(lease, keys=True)
        assert status.keys == (prefix + b"a", prefix + b"b")
        assert (status.key_count, status.ttl_ms) == (2, 60_000)
        assert 50_000 < status.remaining_ms <= 60_000
        assert (await kv.revoke_lease(lease)).count == 2
        assert [record.key async for record in kv.scan(prefix=prefix)] == [prefix + b"c"]

    async def test_add_preserves_lease(self, kv: Client, prefix: bytes) -> None:
        lease = (await kv.grant_lease(60.0)).lease
        async with kv.transaction() as txn:
            txn.put(prefix + b"n", b"1", lease=lease)
            txn.add(prefix + b"n", 1)
        async with kv.transaction() as txn:
            txn.add(prefix + b"n", 1)
            uncommitted = await txn.get(prefix + b"n")
            assert uncommitted is not None
            assert (uncommitted.value, uncommitted.lease) == (b"3", lease)
            assert [record.lease for record in (await txn.range(prefix=prefix)).records] == [lease]
        await kv.txn(success=[Add(prefix + b"n", 1)])
        await kv.add(prefix + b"n", 1)
        stored = await kv.get(prefix + b"n")
        assert stored is not None
        assert (stored.value, stored.lease) == (b"5", lease)
        assert (await kv.revoke_lease(lease)).count == 1
        assert await kv.get(prefix + b"n") is None

    @pytest.mark.integration
    async def test_lease_expires_without_keep_alives(self, kv: Client, prefix: bytes) -> None:
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        lease = (await kv.grant_lease(TTL_S)).lease
        await kv.put(prefix + b"a", b"1", lease=lease)

        async def is_gone() -> bool:
            return await kv.get(prefix + b"a") is None

        await until(is_gone, TTL_S + EXPIRY_SLACK_S, "the records to be deleted")
        assert loop.time() - started_at >= TTL_S / 1.01
        async with assert_rejected("lease_not_found"):
            await kv.lease_status(lease)

    @pytest.mark.integration
    async def test_context_manager_renews_and_revokes_lease(self, kv: Client, prefix: bytes) -> None:
        async with kv.lease(TTL_S) as lease:
            await kv.put(prefix + b"a", b"1", lease=lease.id)
            assert 0.0 < lease.valid_for_s <= TTL_S
            await asyncio.sleep(TTL_S + 1.5)  # includes the leader's next check for expired leases
            assert not lease.lost
            assert await kv.get(prefix + b"a") is not None
        assert lease.lost
        assert await kv.get(prefix + b"a") is None

    async def test_context_manager_detects_revoked_lease(self, kv: Client, kv_factory: KvFactory) -> None:
        lost = asyncio.Event()
        async with kv.lease(TTL_S, on_lost=lost.set) as lease:
            await (await kv_factory()).revoke_lease(lease.id)
            await asyncio.wait_for(lost.wait(), PATIENCE_S)
            assert lease.lost

    async def test_lease_with_chosen_id_is_granted_and_listed(self, kv: Client) -> None:
        generated_id = (await kv.grant_lease(60.0)).lease
        chosen_id = generated_id ^ 1 << 40
        assert (await kv.grant_lease(60.0, lease=chosen_id)).lease == chosen_id
        async with assert_rejected("lease_exists"):
            await kv.grant_lease(60.0, lease=chosen_id)
        lease_ids = [lease async for lease in kv.leases()]
        assert {generated_id, chosen_id} <= set(lease_ids)
        assert lease_ids == sorted(lease_ids)
        assert (await kv.keep_lease(chosen_id)).ttl_ms == 60_000
        for lease in (generated_id, chosen_id):
            await kv.revoke_lease(lease)
        async with assert_rejected("lease_not_found"):
            await kv.keep_lease(chosen_id)

    async def test_invalid_lease_arguments_are_rejected(self, kv: Client) -> None:
        for ttl_s in (0.0, 0.999, 1e12, float("nan")):
            with pytest.raises(ValueError, match="TTL must be at least"):
                await kv.grant_lease(ttl_s)
            with pytest.raises(ValueError, match="TTL must be at least"):
                kv.lease(ttl_s)
        async with assert_rejected("lease_not_found"):
            await kv.put(b"a", b"1", lease=12345)
        async with assert_rejected("invalid_request"):
            await kv.put(b"a", b"1", lease=-1)
        with pytest.raises(TypeError):
            await kv.keep_lease("7")  # type: ignore[arg-type]
        for ttl in ("3", None, True, b"3"):
            with pytest.raises(TypeError, match="ttl_s must be a number"):
                await kv.grant_lease(ttl)  # type: ignore[arg-type]
            with pytest.raises(TypeError, match="ttl_s must be a number"):
                kv.lease(ttl)  # type: ignore[arg-type]
        with pytest.raises(TypeError, match="timeout must be a number, not str"):
            await kv.keep_lease(7, timeout="5")  # type: ignore[arg-type]
