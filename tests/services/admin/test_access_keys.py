"""Tests for `python -m services access`, which gives each program an access key limited to its own records."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from unittest.mock import Mock

import click
import pytest
from click.testing import CliRunner

import kvstore
from bench.rig.environment import ROOT
from demo.command import seed
from demo.scenario.flash_sale_command import flash_sale
from services.admin.access_keys import provision_access_keys
from services.admin.command import access, audit
from services.shared.local_shop import EXAMPLES_KEY, MAIN_STORE, SEPARATE_USERS_STORE
from services.shared.private_files import ADMIN, access_key
from services.users.command import rotate_master_key
from tests.kvstore.server.single_node import ADMIN_KEY, SECRET, rejection_code, running_cluster


def test_commands_dial_only_the_nodes_of_their_own_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def endpoints() -> str:
        return str(rotate_master_key.make_context("rotate-master-key", []).params["endpoints"])

    monkeypatch.chdir(tmp_path)
    assert endpoints() == "127.0.0.1:7421"  # as on a server, where systemd runs the node
    MAIN_STORE.directory.mkdir()
    (MAIN_STORE.directory / "cluster.json").write_text('{"endpoints": "127.0.0.1:7422,127.0.0.1:7424"}')
    assert endpoints() == "127.0.0.1:7422,127.0.0.1:7424"


def test_commands_default_to_the_make_run_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def endpoints(*arguments: str) -> str:
        return str(rotate_master_key.make_context("rotate-master-key", list(arguments)).params["endpoints"])

    monkeypatch.chdir(tmp_path)
    assert endpoints() == MAIN_STORE.endpoints
    access_key(MAIN_STORE.access, ADMIN)
    credentials = kvstore.connect(endpoints())._submitter._credentials
    assert credentials is not None
    assert (credentials.name, credentials.secret) == ("users", access_key(MAIN_STORE.access, "users"))
    assert endpoints("--endpoints", "127.0.0.1:1") == "127.0.0.1:1"
    monkeypatch.setenv("KVSTORE_URL", "127.0.0.1:2")
    assert endpoints() == "127.0.0.1:2"
    # As if the user had pasted the line printed by `make run`.
    monkeypatch.setenv("KVSTORE_URL", MAIN_STORE.url(EXAMPLES_KEY))
    assert endpoints() == MAIN_STORE.url("users")

    def both_endpoints(command: click.Command, *arguments: str) -> tuple[str, str]:
        params = command.make_context(None, list(arguments)).params
        return params["endpoints"], params["users_endpoints"]

    assert (both_endpoints(audit), both_endpoints(seed)) == (
        (MAIN_STORE.url("audit"), ""),
        (MAIN_STORE.url("orders"), MAIN_STORE.url("users")),
    )
    access_key(SEPARATE_USERS_STORE.access, ADMIN)
    assert (endpoints(), both_endpoints(audit)) == (
        SEPARATE_USERS_STORE.url("users"),
        (MAIN_STORE.url("audit"), SEPARATE_USERS_STORE.url("audit")),
    )
    assert both_endpoints(audit, "--endpoints", "127.0.0.1:1") == ("127.0.0.1:1", "")


@pytest.mark.parametrize("command", [seed, flash_sale, audit], ids=lambda command: command.name)
def test_command_says_plainly_that_the_store_is_down(
    command: click.Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def output(*arguments: str) -> str:
        result = CliRunner().invoke(command, arguments)
        assert result.exit_code != 0
        assert re.search("(?s)The store is unavailable.+Cause: nothing is listening", result.output)
        return result.output

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(kvstore, "connect", Mock(side_effect=kvstore.Unavailable("nothing is listening")))
    assert "Check that the store in ./data is running" in output()
    assert "./data" not in output("--endpoints", "127.0.0.1:1")
    monkeypatch.setattr(kvstore, "connect", Mock(side_effect=kvstore.Refused("who?", code="unauthenticated")))
    assert "--shop my-shop" in CliRunner().invoke(command).output


async def test_examples_key_cannot_access_shop_records(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster:
        await provision_access_keys(f"kvstore://ops:{SECRET}@{cluster.address}", [EXAMPLES_KEY], tmp_path)
        async with kvstore.connect(f"kvstore://{cluster.address}?secret_file={tmp_path / EXAMPLES_KEY}") as client:
            readme = (ROOT / "README.md").read_text(encoding="utf-8")
            for key in re.findall(r"kvstore put (\S+)", readme):
                await client.put(key.encode(), b"1")
            for key in (b"orders/order/0", b"users/user/1"):
                assert [await rejection_code(client.get(key)), await rejection_code(client.put(key, b""))] == [
                    "access_denied"
                ] * 2


async def test_provisioning_requires_an_existing_admin_key(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        with pytest.raises(kvstore.StartupError, match="kvstore access add admin --admin"):
            await provision_access_keys(cluster.address, [])


async def test_key_keeps_old_permissions_until_they_are_dropped(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster, cluster.client("ops") as ops:
        url = f"kvstore://ops:{SECRET}@{cluster.address}"
        secrets_dir = tmp_path / "keys"
        messages = await provision_access_keys(url, ["orders", "worker"], secrets_dir)
        assert messages == [f"{name:<6}  new: its secret is in {secrets_dir / name}" for name in ("orders", "worker")]
        assert {path.stat().st_mode & 0o777 for path in secrets_dir.iterdir()} == {0o600}
        assert await provision_access_keys(url, ["orders"], secrets_dir) == ["orders  is up to date"]

        await ops.access_change(
            "orders", read=[b"orders/order/", b"old/"], write=[b"orders/order/", b"old/"], append=[]
        )
        async with kvstore.connect(f"kvstore://{cluster.address}?secret_file={secrets_dir / 'orders'}") as orders:
            [message] = await provision_access_keys(url, ["orders"])
            assert message.startswith("orders  may now read orders/ ")
            assert message.endswith("may still read old/ and write old/ (use --drop-old to revoke)")
            assert await rejection_code(orders.delete_prefix(b"orders/audit/")) == "access_denied"
            await orders.put(b"old/1", b"")
            await orders.put(b"orders/cart/1", b"")
            [message] = await provision_access_keys(url, ["orders"], drop_old=True)
            assert message == "orders  may no longer read old/ and write old/"
            assert await rejection_code(orders.put(b"old/1", b"")) == "access_denied"
            await orders.put(b"orders/cart/1", b"")


async def test_existing_key_with_different_secret_is_not_overwritten(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster:
        url = f"kvstore://ops:{SECRET}@{cluster.address}"
        await provision_access_keys(url, ["worker"], tmp_path / "here")
        with pytest.raises(kvstore.StartupError, match="kvstore access remove worker"):
            await provision_access_keys(url, ["worker"], tmp_path / "elsewhere")
        assert await provision_access_keys(url, ["worker"], tmp_path / "here") == ["worker  is up to date"]


async def test_service_option_omits_keys_of_the_other_service(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster, cluster.client("ops") as ops:
        arguments = ["--service", "users", "--endpoints", f"kvstore://ops:{SECRET}@{cluster.address}"]
        result = await asyncio.to_thread(CliRunner().invoke, access, arguments)
        assert result.exit_code == 0, result.output
        assert {key.name for key in await ops.access_list()} == {"ops", "users", "audit", "backup"}
