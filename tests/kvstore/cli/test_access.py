from __future__ import annotations

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from bench.rig.patience import PATIENCE_S
from kvstore import Client, OutcomeUnknown
from kvstore.cli.main import run
from kvstore.system.tls.certificates import POLL_INTERVAL_S
from tests.kvstore.cli.commands import Shell
from tests.kvstore.server.single_node import running_cluster


async def test_access_key_lifecycle(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async with running_cluster(tmp_path) as cluster:
        shell = Shell(monkeypatch, capsys, cluster.address)
        assert "every client has full access" in await shell("access", "list")
        assert "[admin_key_needed]" in await shell("access", "add", "shop", "--read", "a", code=1)
        line = await shell("access", "add", "ops", "--admin")
        assert line.startswith("KVSTORE_URL=kvstore://ops:")
        assert "KVSTORE_URL" in await shell("get", "a", code=1), "the hint must name the variable"

        shell.use(line)
        shop_key = json.loads(
            await shell("access", "add", "shop", "--read-write", "order/", "--read", "user/", "-o", "json")
        )
        table = await shell("access", "list")
        assert table.splitlines()[2].split() == ["shop", "user/", "order/", "order/", "1"]
        shell.use(shop_key["url"])
        await shell("put", "order/1", "one")
        assert "--write user/1 " in await shell("put", "user/1", "one", code=1)
        assert (await shell("health")).startswith("healthy")

        shell.use(line)
        await shell("access", "rotate", "shop")
        assert "[access_key_rotating]" in await shell("access", "rotate", "shop", code=1)
        assert "old one valid until" in await shell("access", "list")
        await shell("access", "rotate", "shop", "--undo")
        shell.use(shop_key["url"])
        await shell("get", "order/1")
        shell.use(line)
        await shell("access", "change", "shop", "--read-write", "order/", "--append", "order/1", "--retention", "60")
        assert "order/ (append only: order/1, kept at least 60 s)" in await shell("access", "list")
        shell.use(shop_key["url"])
        assert "[record_exists]" in await shell("put", "order/1", "two", code=1)
        shell.use(line)
        await shell("access", "change", "shop", "--read", "order/")
        assert "append" not in await shell("access", "list")
        await shell("access", "remove", "shop")
        assert "[admin_key_needed]" in await shell("access", "remove", "ops", code=1)


async def test_old_secret_stays_valid_until_clients_have_reread_their_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async with running_cluster(tmp_path) as cluster:
        shell = Shell(monkeypatch, capsys, cluster.address)
        old_url = await shell("access", "add", "ops", "--admin")
        shell.use(old_url)
        shell.use(await shell("access", "rotate", "ops"))
        pauses = []

        def use_old_secret(seconds: float) -> None:
            shell.use(old_url)
            pauses.append((seconds, run(["put", "a", "1"])))

        monkeypatch.setattr("kvstore.cli.access.time", SimpleNamespace(sleep=use_old_secret))
        await shell("access", "rotate", "ops", "--finish")
        assert pauses == [(POLL_INTERVAL_S, 0)]
        assert "[unauthenticated]" in await shell("put", "a", "1", code=1)


async def test_append_only_prefix_is_weakened_only_by_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async with running_cluster(tmp_path) as cluster:
        shell = Shell(monkeypatch, capsys, cluster.address)
        await shell("access", "add", "anybody", "--admin")
        await shell("access", "add", "older", "--write", "shop/")
        await shell("access", "add", "shop", "--write", "shop/", "--append", "shop/log/", "--retention", "60")
        before = await shell("access", "list")
        for command in (
            "change shop --read-write shop/",
            "change shop --write shop/log/1",
            "change shop --write shop/ --append shop/lgo/ --retention 60",
            "change shop --write shop/ --append shop/log/1 --retention 60",
            "change shop --append shop/log/ --retention 59",
            "change shop --write shop/ --unprotect shop/",
            "change shop --admin",
            "add second --write s",
        ):
            error = await shell("access", *command.split(), code=1)
            assert "[append_only_weakened]" in error
            assert "--append shop/log/ with --retention 60" in error
        assert await shell("access", "list") == before
        for command in (
            "add ops --admin",
            "add second --read shop/ --write shop/cart/",
            "change older --read-write shop/",
            "change second --write s --append shop/ --retention 60",
            "remove second",
            "change shop --write shop/ --append shop/log/",
            "change shop --write shop/ --read a --unprotect shop/log/",
        ):
            await shell("access", *command.split())
        assert "append" not in await shell("access", "list")
        await shell("access", "change", "shop", "--read", "a b", "--read", "c")
        assert "'a b' c" in await shell("access", "list")


async def test_first_key_is_printed_even_if_the_response_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    add = Client.access_add

    async def add_and_lose_response(self: Client, name: str, **permissions: Any) -> str:
        await add(self, name, **permissions)
        raise OutcomeUnknown("the answer was lost")

    async with running_cluster(tmp_path) as cluster:
        shell = Shell(monkeypatch, capsys, cluster.address)
        monkeypatch.setattr(Client, "access_add", add_and_lose_response)
        shell.use(await shell("access", "add", "ops", "--admin"))
        assert "ops" in await shell("access", "list")


async def test_rescue_replaces_a_lost_admin_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async with running_cluster(tmp_path) as cluster:
        shell = Shell(monkeypatch, capsys, cluster.address)
        await shell("access", "add", "ops", "--admin")
        assert "not a node's data directory" in await shell("access", "rescue", "--data-dir", str(tmp_path), code=2)
        line = await shell("access", "rescue", "--data-dir", str(tmp_path / "n1"))
        shell.use(line)
        async with asyncio.timeout(PATIENCE_S):
            while await asyncio.to_thread(run, ["access", "remove", "ops"]):
                await asyncio.sleep(0.1)
        capsys.readouterr()
        assert "rescue-" in await shell("access", "list")


@pytest.mark.parametrize("content", ["ops", "ops:short", "a b:" + "s" * 32, ":" + "s" * 32])
def test_malformed_admin_key_file_is_rejected_without_echoing_it(
    content: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "key"
    file.write_text(content)
    file.chmod(0o600)
    arguments = ["--name", "n1", "--data-dir", str(tmp_path / "d"), "--peers", "n1=127.0.0.1:1/127.0.0.1:2"]
    assert run(["serve", *arguments, "--cluster-token", "t", "--admin-key", str(file)]) == 2
    stderr = capsys.readouterr().err
    assert "NAME:SECRET" in stderr
    assert content not in stderr.replace("NAME:SECRET", "").replace(str(file), "")
