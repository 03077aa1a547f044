"""A restore rolls back records, but by default does not reinstate permissions that were revoked later."""

from __future__ import annotations

import asyncio
import json
from itertools import product
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore.backup import directory as backup_directory
from kvstore.backup import follow as backup_follower
from kvstore.backup.access import RestoredAccess, SavedAccess
from kvstore.cli.main import run
from kvstore.protocol.model import AccessKey, AccessSecret
from kvstore.state.access.rights import Rights
from tests.kvstore.backup.sites import Site


async def break_in(site: Site, *, is_followed: bool) -> int:
    """Simulate a break-in and its clean-up, and return the last revision before the damage.

    If `is_followed` is false, the follower catches up only after the last change.
    """
    kv = site.kv
    await kv.access_add("ops", admin=True)
    for name in ("stolen", "narrowed", "rotated", "widened", "replaced"):
        await kv.access_add(name, read=[b"a/", b"b/"])
    await site.catch_up()
    await kv.access_add("new", read=[b"a/"])
    revision = (await kv.put(b"a/1", b"whole")).revision
    for change in (
        lambda: kv.access_add("thief", admin=True),
        lambda: kv.access_change("widened", admin=True),
        lambda: kv.put(b"a/1", b"damaged"),
        lambda: kv.access_remove("stolen"),
        lambda: kv.access_remove("replaced"),
        lambda: kv.access_add("replaced", read=[b""]),
        lambda: kv.access_change("narrowed", read=[b"a/x", b"c/"]),
        lambda: kv.access_rotate("rotated", overlap_s=3600),
        lambda: kv.certificates_revoke("laptop", 1000),
    ):
        await change()
        if is_followed:
            await site.catch_up()
    await site.catch_up()
    return revision


async def restored_keys(site: Site) -> tuple[dict[str, AccessKey], dict[str, int]]:
    async with kvstore.open_embedded(site.restored, timeout_s=PATIENCE_S) as kv:
        return {key.name: key for key in await kv.access_list()}, await kv.certificates_revoked()


@pytest.mark.parametrize("is_followed", [True, False])
async def test_restore_to_before_a_break_in_keeps_the_attacker_out(site: Site, is_followed: bool) -> None:
    revision = await break_in(site, is_followed=is_followed)
    current = {key.name: key for key in await site.kv.access_list()}
    restored, _ = site.restore(revision=revision)
    keys, revoked = await restored_keys(site)
    assert revoked == {"laptop": 1000}
    assert list(keys) == ["narrowed", "new", "ops", "rotated", "widened"]
    assert (keys["narrowed"].read, keys["widened"].admin, keys["widened"].read) == ((b"a/x",), False, (b"a/", b"b/"))
    assert [secret.sha256 for secret in keys["rotated"].secrets] == [
        secret.sha256 for secret in current["rotated"].secrets
    ]
    assert restored.later_keys == ("narrowed", "replaced", "thief", "widened")
    assert list(restored.changed_keys) == ["laptop", "narrowed", "replaced", "rotated", "stolen"]
    assert (site.restore()[0].access_keys, site.restore()[0].later_keys) == (tuple(current), ())


async def test_cli_lists_later_keys_and_restores_them_on_request(
    site: Site, capsys: pytest.CaptureFixture[str]
) -> None:
    revision = await break_in(site, is_followed=False)
    restore = ["restore", str(site.backups), "--revision", str(revision), "--data-dir", str(site.path / "new")]
    assert run([*restore, "--take-key", "stolen"]) == 1
    assert "access key 'stolen' does not exist" in capsys.readouterr().err
    for output in ("table", "json"):  # the shop's restore asks for JSON, and lacks these options
        assert run([*restore, "--data-dir", str(site.path / output), "--output", output]) == 0
        err = capsys.readouterr().err
        assert ["--ignore-later" in err, "--take-key" in err] == [output == "table"] * 2
    ignored = ("--ignore-later", "stolen", "--ignore-later", "laptop")
    assert run([*restore, "--take-key", "replaced", *ignored, "--output", "json"]) == 0
    out, err = capsys.readouterr()
    assert "not restored: narrowed, thief, widened" in err
    assert list(json.loads(out)["changed_keys"]) == ["narrowed", "rotated"]
    site.restored = site.path / "new"
    keys, revoked = await restored_keys(site)
    assert (keys["replaced"].read, keys["stolen"].read, revoked) == ((b"",), (b"a/", b"b/"), {})


async def test_key_removal_applies_while_base_after_gap_is_pending(site: Site) -> None:
    for name in ("ops", "stolen"):
        await site.kv.access_add(name, admin=True)
    revision = (await site.kv.put(b"a", b"")).revision
    await site.catch_up()
    await site.kv.compact((await site.kv.put(b"a", b"damaged")).revision)
    await site.kv.access_remove("stolen")
    with (
        site.following() as follower,
        patch.object(backup_follower, "back_up_to_file", lambda *_, **__: asyncio.Future()),
    ):
        assert [await follower.poll() for _ in range(2)] == [False, True]
        await follower.cancel_base()
    assert site.restore(revision=revision)[0].access_keys == ("ops",)


async def test_key_removals_apply_across_gaps_and_damaged_files(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup_directory, "SEGMENT_BYTES", 1)
    kv = site.kv
    for name in ("ops", "first", "second"):
        await kv.access_add(name, admin=True)
    await kv.put(b"a", b"")
    await site.catch_up()
    at_ms = site.reader().spans[0].last_ms
    await kv.put(b"b", b"")
    await site.catch_up()
    await kv.access_remove("first")
    await site.catch_up()
    max(site.backups.glob("*.log")).write_bytes(b"damaged")
    await kv.access_remove("second")
    await site.catch_up()
    restored, replay = site.restore(at_ms=at_ms)
    assert (len(site.reader().spans), restored.access_keys) == (2, ("ops",))
    assert "cannot be read" in "".join(replay.warnings)


def restore_key(*states: AccessKey, log_time_ms: int = 0) -> AccessKey:
    """Return the key as restored to the time of `states[0]`, given its later states."""
    access = RestoredAccess()
    for number, key in enumerate(states):
        access.observe(SavedAccess((key,), {}), 1000 * number, lambda name, is_first=not number: is_first)  # type: ignore[misc]
    return access.keys(log_time_ms)[0]


def test_old_secret_keeps_remaining_overlap_and_is_never_revived() -> None:
    def key(*secrets: AccessSecret) -> AccessKey:
        return AccessKey("app", 2, (), (), False, secrets)

    old = AccessSecret(3, b"old")
    new = AccessSecret(4, b"new")
    overlapping = key(AccessSecret(3, b"old", 1500), new)
    assert restore_key(key(old), overlapping, log_time_ms=7).secrets == (AccessSecret(3, b"old", 507), new)
    assert restore_key(overlapping, log_time_ms=1200).secrets == overlapping.secrets
    assert (
        restore_key(key(old), overlapping, key(new), key(old)).secrets
        == restore_key(key(new), key(old)).secrets
        == (new,)
    )
    newest = AccessSecret(4, b"after the rollback")
    assert restore_key(key(AccessSecret(9, b"lost")), key(old), key(old, newest)).secrets == (newest,)


PREFIXES = st.lists(st.sampled_from([b"", b"a", b"ab", b"b"]), max_size=2, unique=True).map(tuple)
KEYS = st.one_of(
    st.builds(AccessKey, st.just("k"), st.just(2), PREFIXES, PREFIXES, st.just(True)),
    st.builds(
        lambda read, write, append, retention_ms: AccessKey("k", 2, read, write, False, (), append, retention_ms),
        *(PREFIXES, PREFIXES, PREFIXES.map(lambda prefixes: tuple(filter(None, prefixes))), st.sampled_from([0, 5, 9])),
    ),
)


@given(st.lists(KEYS, min_size=1, max_size=3))
def test_restored_key_has_intersection_of_its_permissions(states: list[AccessKey]) -> None:
    def allowed_actions(key: AccessKey) -> set[tuple[object, ...]]:
        permissions = Rights(key)
        actions = {("admin",)} if key.admin else set[tuple[object, ...]]()
        for record in (b"a", b"ab", b"b", b"c"):
            actions |= {("read", record)} if permissions.reads.contains(record, None) else set()
            actions |= {("write", record)} if permissions.may_write(record) else set()
            actions |= {("create", record)} if record.startswith(permissions.puts) else set()
        return actions

    restored = restore_key(*states)
    assert allowed_actions(restored) == set.intersection(*map(allowed_actions, states))
    for key, record in product(states, (b"a", b"ab", b"b")):
        if record.startswith(key.append) and record.startswith(restored.append) and restored.retention_ms:
            assert 0 < key.retention_ms <= restored.retention_ms
