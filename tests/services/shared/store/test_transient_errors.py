"""Transient store errors become a retryable 503, never a 500."""

from __future__ import annotations

import uuid
from pathlib import Path

import pytest

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from kvstore.client.transport.url import parse_cluster
from kvstore.embedded import EmbeddedClient, EmbeddedConnector
from services.shared.store.refusals import transient_problem
from tests.support.shop.shop import Shop, problem
from tests.support.stores import embedded_store


@pytest.mark.parametrize(
    ("code", "problem_code"),
    [
        ("quota_exceeded", "store_full"),
        ("too_many_leases", "store_full"),
        ("revision_compacted", "contended"),
        ("conflict", "contended"),
        ("too_many_sessions", "store_unavailable"),
        ("lease_full", None),
        ("wrong_cluster", "store_unavailable"),
        ("unauthenticated", "store_unavailable"),
        ("certificate_revoked", "store_unavailable"),
        ("certificate_expired", "store_unavailable"),
        ("access_denied", None),
        ("lease_not_found", None),
        ("out_of_range", None),
        ("value_too_large", None),
    ],
)
def test_only_transient_store_errors_map_to_503(code: str, problem_code: str | None) -> None:
    result = transient_problem(kvstore.Refused("no", code=code))
    assert (result.code if result is not None else None) == problem_code
    if result is not None:
        assert (result.kind.status, result.retryable) == (503, True)


async def test_revoked_secret_causes_503_until_the_new_one_is_installed(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.touch(0o600)
    async with embedded_store(tmp_path / "store") as admin:
        assert isinstance(admin, EmbeddedClient)
        await admin.access_add("admin", admin=True)
        file.write_text(f"orders:{await admin.access_add('orders', admin=True)}")
        credentials = parse_cluster(f"kvstore://127.0.0.1:1?insecure=yes&secret_file={file}").credentials
        connector = EmbeddedConnector(admin._embedded_connector.node)
        async with (
            kvstore.Client(("embedded",), connector=connector, credentials=credentials) as store,
            Shop(store, with_users=False) as shop,
        ):
            staff = await shop.staff()
            customer = await shop.customer()
            key = uuid.uuid4().hex
            await shop.stock(staff, "cup", 10)

            secret = await admin.access_rotate("orders", overlap_s=3600)
            (old, _) = next(entry.secrets for entry in await admin.access_list() if entry.name == "orders")
            await admin.access_end_secret("orders", old.number)
            response = await shop.order(customer, {"cup": 1}, key=key)
            assert (await problem(response, 503, "store_unavailable"))["retryable"]
            assert int(response.headers["Retry-After"]) > 0

            file.write_text(f"orders:{secret}")

            async def is_ready() -> bool:
                return (await shop.orders.get("/readyz")).status == 200

            await until(is_ready, PATIENCE_S, "the service to use the new secret")
            assert (await shop.order(customer, {"cup": 1}, key=key)).status == 201
            assert await shop.on_hand("cup") == 9
