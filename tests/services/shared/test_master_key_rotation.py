"""`rotate-master-key` reports success only if the old key is no longer needed for the live store."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

import kvstore
from services.shared import customer_keys
from services.shared.store.master_keys import KEY_SERVICE, MASTER_KEY, SecretMasterKey, add_master_key
from services.shared.store.owners import Service
from services.shared.store.personal_data import PersonalData, shop_keys_key
from services.users.migrations import MIGRATIONS

OLD = "old" * 11
NEW = "new" * 11
VARIABLE = MASTER_KEY[Service.USERS]


@pytest.fixture(autouse=True)
async def _store_with_old_key(store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(VARIABLE, OLD)
    monkeypatch.setattr(customer_keys, "connect_command", lambda *_: nullcontext(store))
    await PersonalData(store, Service.USERS).poll()


async def rotate() -> str:
    return await customer_keys.rotate_master_key("", MIGRATIONS)


@pytest.mark.parametrize("keys", [OLD, f"{OLD} {NEW}"])
async def test_rotation_fails_if_the_first_key_is_in_use(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, keys: str
) -> None:
    monkeypatch.setenv(VARIABLE, keys)
    before = await store.get(shop_keys_key(Service.USERS))
    with pytest.raises(kvstore.StartupError, match=r"must keep that key.*\[master_key_unchanged\]"):
        await rotate()
    assert await store.get(shop_keys_key(Service.USERS)) == before


async def test_rotation_of_a_variable_can_be_repeated(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(VARIABLE, f"{NEW} {OLD}")
    await rotate()
    with pytest.raises(kvstore.StartupError, match="If an earlier run"):
        await rotate()
    monkeypatch.setenv(VARIABLE, NEW)
    await PersonalData(store, Service.USERS).poll()


async def test_interrupted_rotation_of_a_file_can_be_repeated(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(VARIABLE)
    path = add_master_key(Service.USERS)  # the interrupted run added a key, but did not use it
    assert path is not None
    path.write_text(f"{NEW}\n{OLD}\n")
    await rotate()
    newest, *others = path.read_text().split()
    assert others == [NEW, OLD]
    path.write_text(newest)
    await PersonalData(store, Service.USERS).poll()


def key_service() -> Mock:
    key = SecretMasterKey(Service.USERS, OLD)
    return Mock(wrap=key.wrap, unwrap=key.unwrap)


async def test_key_management_service_always_rewraps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(KEY_SERVICE[Service.USERS], f"{__name__}:key_service")
    assert "Keep the old key" in await rotate()
