"""Generating and loading secrets. No service falls back to a publicly known default."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import stat
import time
from pathlib import Path

import pytest

import kvstore
from services.shared.events.signatures import encode_secret, sign
from services.shared.local_shop import MAIN_STORE
from services.shared.private_files import SECRETS, access_key, load_secret
from tests.support.shop.psp import WEBHOOK_SECRET
from tests.support.shop.shop import Shop, problem

VARIABLES = ("SANDBOX_PSP_API_KEY", "SANDBOX_PSP_WEBHOOK_SECRETS")


@pytest.fixture(autouse=True)
def _clean_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in VARIABLES:
        monkeypatch.delenv(name)


async def test_webhook_signed_with_a_publicly_known_secret_is_rejected(store: kvstore.Client) -> None:
    event = {"id": "evt_1", "type": "x", "key": "1:1:authorise", "charge": "ch_1", "created_ms": 1}
    body = json.dumps(event).encode()

    async with Shop(store, with_users=False) as shop:
        headers = sign([WEBHOOK_SECRET], "evt_1", body, time.time())
        response = await shop.orders.post("/v1/webhooks/sandbox", data=body, headers=headers)
        await problem(response, 400, "invalid_webhook")
        generated = (SECRETS / VARIABLES[1]).read_text().strip()
        headers = sign([encode_secret(generated.encode())], "evt_1", body, time.time())
        assert (await shop.orders.post("/v1/webhooks/sandbox", data=body, headers=headers)).status == 204


async def test_concurrent_loads_generate_a_single_secret(tmp_path: Path) -> None:
    loaded = await asyncio.gather(*(asyncio.to_thread(load_secret, VARIABLES[0]) for _ in range(20)))
    assert len(set(loaded)) == 1
    assert len(loaded[0]) >= 32
    assert [path.name for path in (tmp_path / SECRETS).iterdir()] == [VARIABLES[0]]
    assert (tmp_path / SECRETS / VARIABLES[0]).stat().st_mode & 0o777 == 0o600


def test_new_secret_is_synced_to_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[str] = []

    def sync(handle: int) -> None:
        is_directory = stat.S_ISDIR(os.fstat(handle).st_mode)
        synced.append("directory" if is_directory else "file")

    monkeypatch.setattr(os, "fsync", sync)
    load_secret(VARIABLES[0])
    assert synced == ["file", "directory"]


def test_environment_variable_takes_precedence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(VARIABLES[0], " sk_own\n")
    assert load_secret(VARIABLES[0]) == "sk_own"
    assert not SECRETS.exists()


def test_unusable_secret_file_error_suggests_a_fix(monkeypatch: pytest.MonkeyPatch) -> None:
    def error_message() -> str:
        with pytest.raises(kvstore.StartupError) as caught:
            load_secret(VARIABLES[0])
        return str(caught.value)

    load_secret(VARIABLES[0])
    path = SECRETS.absolute() / VARIABLES[0]
    path.chmod(0o644)
    assert f"chmod 600 {path}` if nobody has read it [file_not_private]" in error_message()
    path.chmod(0o600)
    path.write_text("\n")
    assert f"{path} is empty" in error_message()
    path.unlink()

    def deny_link(*_: object) -> None:
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", deny_link)  # a file system without hard links
    assert f"cannot be used (Operation not permitted): set {VARIABLES[0]}" in error_message()


@pytest.mark.parametrize("content", ["", "users:", "orders:SECRET", "SECRET"])
def test_access_key_file_without_its_secret_is_rejected(content: str) -> None:
    """Without a secret, the key would silently fall back to certificate authentication."""
    access_key(MAIN_STORE.access, "users")
    (MAIN_STORE.access / "users").write_text(f"{content}\n")
    with pytest.raises(kvstore.StartupError, match="must contain one line, users:SECRET"):
        access_key(MAIN_STORE.access, "users")


def test_byte_order_mark_is_ignored_in_an_access_key_but_never_changes_a_secret(tmp_path: Path) -> None:
    key_secret = access_key(tmp_path, "orders")
    (tmp_path / "orders").write_text(f"orders:{key_secret}\r\n", encoding="utf-8-sig")
    assert access_key(tmp_path, "orders") == key_secret
    (tmp_path / "orders").write_text(f"orders:{key_secret}", encoding="utf-16")
    with pytest.raises(kvstore.StartupError, match="save it as UTF-8"):
        access_key(tmp_path, "orders")

    secret = load_secret("PAGES_SECRET")
    (SECRETS / "PAGES_SECRET").write_text(secret, encoding="utf-8-sig")
    assert load_secret("PAGES_SECRET") == f"\ufeff{secret}"
