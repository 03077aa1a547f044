"""Without the master key, no personal data can be read from the store, its files, backups, logs or metrics."""

from __future__ import annotations

import itertools
import time
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

import kvstore
from bench.rig.cluster import Cluster, until
from bench.rig.patience import PATIENCE_S
from demo.seed.load import load_users
from services.admin.audit import plaintext
from services.shared.problems import Problem
from services.shared.serving.app import METRICS
from services.shared.serving.runner import ServiceRunner
from services.shared.store import master_keys
from services.shared.store.master_keys import MASTER_KEY, SecretMasterKey, add_master_key
from services.shared.store.owners import Service
from services.shared.store.personal_data import (
    CACHE_TTL_S,
    SHOP,
    PersonalData,
    customer_key,
    key_reads,
    personal_data,
    shop_keys_key,
)
from services.shared.store.sealing import DecryptionError, Personal, decode_redacted, personal_fields
from services.users.app import create_app as create_users
from services.users.authentication.credentials import decode_stored_user
from services.users.authentication.passwords import Passwords
from services.users.email_index import find_account
from services.users.erasure.erased_list import ErasedList
from services.users.records import erased_key, user_key
from services.users.service import Settings, UserService
from tests.services.restoring import restore_backup
from tests.services.users.erasure import CLIENT_IP, HOME, create_full_user, dump_store, erase
from tests.support.shop.shop import PASSWORD, Shop, problem, sync_erased_list

# Strings that identify the test and seed customers. Each is too long to occur by chance in ciphertext or in the store's
# files.
PERSONAL_STRINGS = (
    b"lovelace",
    b"augusta ada",
    CLIENT_IP.encode(),
    b"own browser",
    b"+44 20 7946 0000",
    b"st james's square",
    b"@example.com",
    b"$argon2",
    b"12 bell yard",
)
KNOWN_KEY = "another-master-key-of-these-tests"


class Note(msgspec.Struct, frozen=True, tag_field="v", tag=1):
    id: int
    text: Personal[str]
    lines: Personal[tuple[str, ...]] = ()


def find_leaks(data: bytes) -> list[bytes]:
    return [string for string in PERSONAL_STRINGS if string in data.lower()]


async def test_personal_data_never_appears_in_plaintext(
    shop: Shop,
    store: kvstore.Client,
    target_cluster: Cluster | None,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    ada = await create_full_user(shop)
    staff = await shop.staff()
    await load_users(store, 1, 5, PASSWORD, lambda _: None)
    await shop.stock(staff, "cup", 5)
    order = await (await shop.order(ada, {"cup": 1}, ship_to=HOME)).json()
    path = f"/v1/orders/{order['id']}/ship-to"
    new_address = {**HOME, "line1": "12 Bell Yard"}
    headers = ada.command_headers()
    responses = [await shop.orders.post(path, json=new_address, headers=headers) for _ in range(2)]
    assert [await response.json() for response in responses] == [
        {**new_address, "line2": "", "region": "", "district": ""}
    ] * 2
    details = await (await shop.orders.get(f"/v1/orders/{order['id']}/details", headers=staff.headers)).json()
    assert details["ship_to"]["line1"] == "12 Bell Yard"

    assert find_leaks(await dump_store(shop)) == []
    await store.backup(str(tmp_path / "backup"))
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert len(files) > (3 if target_cluster is None else 0)  # external nodes keep their files elsewhere
    assert {path.name: leaks for path in files if (leaks := find_leaks(path.read_bytes()))} == {}
    search_response = await shop.users.get("/v1/users", params={"email": ada.email}, headers=staff.account_headers)
    assert (await search_response.json())["data"][0]["id"] == ada.id
    metrics = b"".join(service.app[METRICS].text() for service in (shop.users, shop.orders))
    for output in (metrics, shop.access_log()):
        assert b"/ship-to" in output
        assert find_leaks(output) == []
    assert find_leaks(capsys.readouterr().out.encode()) == []


async def test_record_decrypts_only_with_its_owners_key(store: kvstore.Client) -> None:
    codec = personal_data(store, Service.USERS)
    note = Note(1, "for Ada", ("a", "b"))
    user_record = await codec.encode(note, 7)
    shop_record = await codec.encode(note, SHOP)
    assert await codec.decode_all(Note, [user_record, shop_record, b'{"v":1,"id":1,"text":"old"}']) == [
        note,
        note,
        Note(1, "old"),
    ]
    assert decode_redacted(Note, user_record) == Note(1, "")
    tampered = user_record.replace(b'"owner":7', b'"owner":8')
    await codec.encode(note, 8)
    with pytest.raises(DecryptionError):
        await codec.decode(Note, tampered)
    await store.delete(customer_key(Service.USERS, 7))
    assert await codec.decode(Note, user_record) == note  # the key is still cached
    later_codec = PersonalData(store, Service.USERS, lambda: time.monotonic() + CACHE_TTL_S + 1)
    assert await later_codec.decode(Note, user_record) == Note(1, "")


async def start_and_stop_user_service(store: kvstore.Client) -> None:
    runner = ServiceRunner(create_users(store))
    try:
        await runner.setup()
    finally:
        await runner.cleanup()


async def test_wrong_or_missing_master_key_prevents_startup(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await start_and_stop_user_service(store)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(MASTER_KEY[Service.USERS], KNOWN_KEY)
    personal_data(store, Service.USERS).__init__(store, Service.USERS)  # type: ignore[misc]  # as in a new process
    for cause in ("encrypted with master key", "is missing"):
        with pytest.raises(
            kvstore.StartupError, match=f"{cause}.*to {tmp_path}/data/secrets/{MASTER_KEY[Service.USERS]}"
        ):
            await start_and_stop_user_service(store)
        monkeypatch.delenv(MASTER_KEY[Service.USERS], raising=False)
    assert not (tmp_path / "data").exists()
    monkeypatch.setenv(MASTER_KEY[Service.USERS], "short")
    with pytest.raises(kvstore.StartupError, match="at least 32"):
        await start_and_stop_user_service(store)


async def test_master_key_rotation_does_not_require_rewriting_records(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv(MASTER_KEY[Service.USERS])
    note = await personal_data(store, Service.USERS).encode(Note(1, "for Ada"), 7)
    path = tmp_path / "data" / "secrets" / MASTER_KEY[Service.USERS]
    old = path.read_text()
    other_process = PersonalData(store, Service.USERS)
    await other_process.poll()
    assert add_master_key(Service.USERS) is not None
    await personal_data(store, Service.USERS).rewrap()
    new, *others = path.read_text().splitlines()
    assert [old.strip()] == others
    assert path.stat().st_mode & 0o777 == 0o600
    path.write_text(new)
    assert await PersonalData(store, Service.USERS).decode(Note, note) == Note(1, "for Ada")
    path.write_text(old)
    with pytest.raises(kvstore.StartupError):
        await PersonalData(store, Service.USERS).decode(Note, note)
    # A service on another machine keeps working before the new key has been copied there.
    await other_process.poll()
    assert await other_process.decode(Note, note) == Note(1, "for Ada")


async def test_old_master_key_can_be_deleted_after_restore(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv(MASTER_KEY[Service.USERS])
    note = await personal_data(store, Service.USERS).encode(Note(1, "for Ada"), 7)
    await store.backup("backup")
    path = add_master_key(Service.USERS)
    assert path is not None
    both = path.read_text()
    new, old = both.split()
    for available, needed in ((new, old), (both, new)):  # a process without the old key does not rewrap
        async with kvstore.open_embedded(await restore_backup(tmp_path / "backup")) as restored:
            path.write_text(old)
            running_process = PersonalData(restored, Service.USERS)
            await running_process.poll()
            path.write_text(available)
            await running_process.unlock()
            path.write_text(needed)
            assert await PersonalData(restored, Service.USERS).decode(Note, note) == Note(1, "for Ada")


async def test_order_service_unlocks_its_own_keys_after_restore(store: kvstore.Client, tmp_path: Path) -> None:
    """Otherwise its master key could never be rotated."""
    await personal_data(store, Service.ORDERS).poll()
    await store.backup(tmp_path / "backup")
    async with (
        kvstore.open_embedded(await restore_backup(tmp_path / "backup")) as restored,
        Shop(restored, with_users=False),
    ):

        async def is_unlocked() -> bool:
            result = await restored.range(shop_keys_key(Service.ORDERS))
            return not result.is_from_backup(result.records[0])

        await until(is_unlocked, PATIENCE_S, "the keys to be rewritten", poll_s=0.01)


async def test_master_key_rotation_is_blocked_while_customer_keys_are_locked(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await personal_data(store, Service.USERS).poll()
    monkeypatch.setattr(kvstore.RangeResult, "is_from_backup", lambda self, record: True)
    with pytest.raises(Problem, match="restored from a backup"):
        await personal_data(store, Service.USERS).check_unlocked()


def test_blank_master_key_counts_as_missing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in (MASTER_KEY[Service.USERS], master_keys.KEY_SERVICE[Service.USERS]):
        monkeypatch.setenv(name, " ")
    with pytest.raises(kvstore.StartupError, match="is missing"):
        master_keys.load_master_key(Service.USERS, create=False)
    assert not (tmp_path / "data").exists()


async def test_batch_decrypts_even_if_a_cached_key_expires_midway(store: kvstore.Client) -> None:
    notes = [Note(1, "for Ada"), Note(2, "for Bob")]
    values = [await personal_data(store, Service.USERS).encode(note, note.id) for note in notes]
    seconds = itertools.count(0.0, 0.7)  # the clock advances on every read, so a key can expire at any point
    codec = PersonalData(store, Service.USERS, lambda: next(seconds))
    for _ in range(500):
        assert await codec.decode_all(Note, values) == notes
        await codec.decode(Note, values[0])  # stagger the two keys' expiry times


async def test_master_key_can_come_from_a_key_service(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(master_keys, "of_tests", lambda: SecretMasterKey(Service.USERS, KNOWN_KEY), raising=False)
    monkeypatch.setenv(master_keys.KEY_SERVICE[Service.USERS], "services.shared.store.master_keys:of_tests")
    note = await personal_data(store, Service.USERS).encode(Note(1, "for Ada"), 7)
    monkeypatch.delenv(master_keys.KEY_SERVICE[Service.USERS])
    monkeypatch.setenv(MASTER_KEY[Service.USERS], KNOWN_KEY)
    assert await PersonalData(store, Service.USERS).decode(Note, note) == Note(1, "for Ada")
    monkeypatch.setenv(master_keys.KEY_SERVICE[Service.USERS], "services:nothing")
    with pytest.raises(kvstore.StartupError, match="cannot load 'services:nothing'"):
        await PersonalData(store, Service.USERS).decode(Note, note)


async def test_restore_does_not_resurrect_an_erased_customer(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    erased_file = tmp_path / "lists" / "erased"

    async def sync_erasures(client: kvstore.Client) -> None:
        await sync_erased_list(client, erased_file)

    async with Shop(store) as shop:
        ada, bob = await create_full_user(shop), await shop.register()
        await store.backup(str(tmp_path / "backup"))
        await sync_erasures(store)
        assert (await erase(shop, ada)).status == 200
        await sync_erasures(store)
    assert erased_file.read_text().split() == [f'{{"erased":{ada.id}}}']
    with open(erased_file, "a") as file:
        file.write(f'\n{{"erased":{bob.id}')  # a write torn by a crash

    directory = await restore_backup(tmp_path / "backup")
    async with kvstore.open_embedded(directory) as restored, Shop(restored) as shop:
        locked = await shop.users.post("/v1/sessions", json={"email": bob.email, "password": PASSWORD})
        await problem(locked, 503, "store_unavailable")
        erased_file.rename(tmp_path / "list")
        await sync_erasures(restored)  # without the list, all accounts stay locked
        assert personal_data(restored, Service.USERS).are_locked
        with pytest.raises(Problem, match="restored from a backup"):
            await personal_data(restored, Service.USERS).rewrap()
        await personal_data(restored, Service.USERS).poll()
        assert personal_data(restored, Service.USERS).are_locked
        (tmp_path / "list").rename(erased_file)
        await sync_erasures(restored)
        assert await find_account(restored, ada.email) is None
        assert await decode_stored_user(restored, await restored.get(user_key(ada.id))) is None
        assert await restored.get(customer_key(Service.USERS, ada.id)) is None
        assert (await shop.sign_in(bob.email)).id == bob.id


async def test_running_process_detects_locked_customer_keys_immediately(store: kvstore.Client, tmp_path: Path) -> None:
    codec = PersonalData(store, Service.USERS, lambda: 0.0)  # the clock is frozen, so cached keys never expire
    notes = [await codec.encode(Note(user_id, "a note"), user_id) for user_id in (7, 8)]
    await store.backup(tmp_path / "backup")
    async with kvstore.open_embedded(await restore_backup(tmp_path / "backup")) as restored:
        codec._store = restored
        codec.forget(8)
        for note in reversed(notes):
            with pytest.raises(Problem, match="restored from a backup"):
                await codec.decode(Note, note)
        await codec.prime_cache(7, (await restored.txn(success=key_reads(Service.USERS, 7))).ranges)
        with pytest.raises(Problem, match="restored from a backup"):
            await codec.decode(Note, notes[0])
        await PersonalData(restored, Service.USERS).unlock()
        assert await codec.decode(Note, notes[0]) == Note(7, "a note")


async def test_second_restore_does_not_resurrect_an_erased_customer(store: kvstore.Client, tmp_path: Path) -> None:
    """Simulate restoring a backup that predates the account, and then one that contains it."""
    erased_file = tmp_path / "erased"
    async with Shop(store) as shop:
        ada = await shop.register()
        account = await store.get(user_key(ada.id))
        assert account is not None
        erased_file.write_text(f'{{"erased":{ada.id}}}')
        with closing(Passwords()) as passwords:
            service = UserService(store, passwords, Settings())
            erased_list = ErasedList(store, service.erasure, service.sessions, erased_file)
            await store.delete(user_key(ada.id))
            await erased_list.sync()
            await store.put(user_key(ada.id), account.value)
            assert await store.delete(erased_key(Service.USERS, ada.id))
            await erased_list.sync()
        assert await store.get(user_key(ada.id)) is None


def test_every_record_with_personal_data_is_known_to_the_auditor() -> None:
    """Otherwise the auditor would miss records stored in plaintext."""

    def all_subclasses(base: type[msgspec.Struct]) -> set[type[msgspec.Struct]]:
        return {base}.union(*map(all_subclasses, base.__subclasses__()))

    def is_record(kind: type[msgspec.Struct]) -> bool:
        return kind.__module__.startswith("services.") and kind.__struct_config__.tag_field == "v"

    personal_record_types = {
        kind for kind in all_subclasses(msgspec.Struct) if is_record(kind) and personal_fields(kind)
    }
    assert personal_record_types == set(plaintext.RECORDS.values())


async def test_missing_key_record_prevents_startup(store: kvstore.Client) -> None:
    await PersonalData(store, Service.USERS).poll()
    await store.delete(shop_keys_key(Service.USERS))
    with pytest.raises(kvstore.StartupError, match="has lost the key record users/keys"):
        await PersonalData(store, Service.USERS).poll()
    assert await store.get(shop_keys_key(Service.USERS)) is None
