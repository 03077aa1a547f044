"""An attacker who can write to encrypted backups and knows their public key cannot forge their contents."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
from contextlib import closing
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore.backup import directory, take
from kvstore.backup.authentication import WriteKey
from kvstore.backup.changes import Step
from kvstore.backup.directory import DirectoryReader, DirectoryWriter
from kvstore.backup.encryption import encrypter
from kvstore.cli.main import run
from tests.kvstore.backup.encryption_keys import generate_key
from tests.kvstore.backup.sites import Site
from tests.support.forgery import Forger, split_frames

pytestmark = pytest.mark.integration


class Owner:
    """Runs backup commands as the holder of a private key."""

    def __init__(self, site: Site, capsys: pytest.CaptureFixture[str], name: str = "key") -> None:
        self._site = site
        self._capsys = capsys
        self.identity = site.path / name
        self.key = generate_key(self.identity)
        self.encrypt = encrypter([WriteKey.parse(self.key)])  # needs only the public key

    def run(self, *arguments: str | Path, code: int = 0) -> str:
        exit_code = run([*map(str, arguments)])
        output = "".join(self._capsys.readouterr())
        assert exit_code == code, output
        return output

    def check(self, path: Path, *options: str, code: int = 0) -> str:
        return self.run("backup", "--check", path, "--identity", self.identity, *options, code=code)

    def restore(self, path: Path, *options: str, code: int = 0) -> str:
        target = self._site.path / "restored"
        output = self.run("restore", path, "--identity", self.identity, "--data-dir", target, *options, code=code)
        assert (target / "META").exists() == (not code)
        shutil.rmtree(target, ignore_errors=True)
        return output

    def assert_rejects(self, path: Path, error: str = "backup_unauthenticated") -> None:
        assert error in self.check(path, code=1)
        assert error in self.restore(path, code=1)


@pytest.fixture
def owner(site: Site, capsys: pytest.CaptureFixture[str]) -> Owner:
    return Owner(site, capsys)


async def write_backup(site: Site, name: str, *keys: str) -> Path:
    path = site.path / name
    await take.back_up_to_file(
        site.kv, path, overwrite=True, progress=lambda *_: None, keys=[*map(WriteKey.parse, keys)]
    )
    return path


async def test_forged_directory_is_rejected(site: Site, owner: Owner) -> None:
    for number in range(4):
        await site.kv.put(b"first", b"%d" % number)
        await site.catch_up(owner.key)
    async with kvstore.open_embedded(site.path / "other store", timeout_s=PATIENCE_S) as kv:
        other = Site(kv, site.path / "other")
        for _ in range(4):
            await kv.put(b"large", bytes(10))
            await other.catch_up(owner.key)
    shutil.copytree(site.backups, original := site.path / "original")
    forger = Forger(site.backups)
    steps = forger.steps
    plain = forger.step(3)
    signature = steps[1].partition(b"\n")[0] + b"\n"
    forgeries = (
        [steps[0], plain, *steps[2:]],
        [steps[0], signature + plain, *steps[2:]],
        [steps[0], b"\n" + owner.encrypt(plain), *steps[2:]],
        [steps[0], signature + owner.encrypt(plain), *steps[2:]],
        [steps[0], *steps],
        [steps[0], steps[2], steps[1], steps[3]],
        [steps[0], *steps[2:]],
        steps[:1],
        Forger(other.backups).steps,
    )
    assert "It is authentic" in owner.check(site.backups)
    assert "at revision 3" in owner.restore(site.backups, "--revision", "3")
    for forged in forgeries:
        shutil.copytree(original, site.backups, dirs_exist_ok=True)
        forger.write_steps(forged)
        owner.assert_rejects(site.backups, "backup_damaged")
        owner.restore(site.backups, "--revision", "3", code=1)  # this does not need the end of the chain
        owner.run("backup", "--check", site.backups, "--write-key", owner.key, code=1)
        forger.write_manifest()
        owner.assert_rejects(site.backups)

    shutil.copytree(original, site.backups, dirs_exist_ok=True)
    forger = Forger(site.backups)
    forger.signatures = b""
    forger.append_admin()
    owner.assert_rejects(site.backups)
    owner.run("backup", "--check", site.backups, "--write-key", owner.key, code=1)


async def test_base_swapped_after_its_hash_check_is_rejected(
    site: Site, owner: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    older = await write_backup(site, "older", owner.key)
    await site.kv.put(b"first", b"2")
    await site.catch_up(owner.key)
    shutil.copy(older, max(site.backups.glob("*.base")))
    monkeypatch.setattr(DirectoryReader, "_check_hash", lambda *_: None)
    owner.assert_rejects(site.backups, "was replaced")


async def test_unsigned_file_requires_allow_unauthenticated(site: Site, owner: Owner) -> None:
    plain = await write_backup(site, "plain")
    encrypted = site.path / "encrypted"
    encrypted.write_bytes(owner.encrypt(plain.read_bytes()))  # as written by 2.0.0
    other_secret = await write_backup(site, "other secret", owner.key[:-64] + "0" * 64)
    for path in (plain, encrypted, other_secret):
        owner.assert_rejects(path)
        assert "unauthenticated" in owner.check(path, "--allow-unauthenticated")
        assert "warning: the backup is unauthenticated" in owner.restore(path, "--allow-unauthenticated")
    assert "It is unauthenticated" in owner.run("backup", "--check", plain)
    restored = json.loads(owner.restore(await write_backup(site, "signed", owner.key), "-ojson"))
    assert restored["authenticated"]
    assert restored["time"] in owner.restore(site.path / "signed")


@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_unsigned_directory_is_rejected_and_never_signed(site: Site, owner: Owner, is_encrypted: bool) -> None:
    await site.catch_up()
    forger = Forger(site.backups)
    if is_encrypted:  # as written by 2.0.0
        forger.steps = [*map(owner.encrypt, forger.steps)]
        forger.manifest.update(format=2, recipients=[WriteKey.parse(owner.key).recipient])
        del forger.chain["salt"], forger.chain["bases"][0]["digest"], forger.manifest["label"]
    forger.append_admin()
    owner.assert_rejects(site.backups)
    assert "It is unauthenticated" in owner.run("backup", "--check", site.backups)

    await site.catch_up(owner.key)
    assert "backup_failed" in (await site.kv.status()).alarms
    assert "1 records" in owner.restore(site.backups)
    (previous,) = site.backups.glob("previous-*")
    owner.assert_rejects(previous)
    assert "2 records" in owner.restore(previous, "--allow-unauthenticated")
    await site.catch_up(owner.key)
    assert previous.exists()
    await site.catch_up(owner.key, keep_s=-3600)
    assert not previous.exists()


async def test_interrupted_move_of_unsigned_backups_is_resumed(
    site: Site, owner: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    await site.catch_up()
    rename = os.rename

    def fail_on_manifest(source: str, target: str, **options: Any) -> None:
        if target == directory.MANIFEST:
            raise OSError("the disk has failed")
        rename(source, target, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", fail_on_manifest)
        with pytest.raises(OSError, match="the disk has failed"):
            await site.catch_up(owner.key)
    await site.catch_up(owner.key)
    (previous,) = site.backups.glob("previous-*")
    owner.check(previous, "--allow-unauthenticated")


async def test_backups_of_another_cluster_are_not_moved_aside(site: Site, owner: Owner) -> None:
    await site.catch_up()
    async with kvstore.open_embedded(site.path / "other", timeout_s=PATIENCE_S) as site.kv:
        with pytest.raises(kvstore.StartupError, match="wrong_cluster"):
            await site.catch_up(owner.key)
    assert site.reader().check()


async def test_base_replaced_while_being_written_is_not_signed(
    site: Site, owner: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    forged_base = owner.encrypt((await write_backup(site, "plain")).read_bytes())
    sync = take.sync_parent_directory

    def overwrite_base_and_sync(name: str, dir_fd: int) -> None:
        (site.backups / name).write_bytes(forged_base)
        sync(name, dir_fd)

    monkeypatch.setattr(take, "sync_parent_directory", overwrite_base_and_sync)
    await site.catch_up(owner.key)
    owner.assert_rejects(site.backups, "base is damaged")
    owner.run("backup", "--check", site.backups, "--write-key", owner.key, code=1)


@pytest.mark.parametrize("segment", [1, 2])
async def test_follower_does_not_write_through_symlinks(site: Site, owner: Owner, segment: int) -> None:
    """Segment 1 is truncated on startup, whereas segment 2 is created with the next base."""
    await site.catch_up(owner.key)
    (victim := site.path / "victim").write_bytes(content := bytes(10_000))
    link = site.backups / f"{segment:012d}.log"
    with closing(DirectoryWriter(str(site.backups), [WriteKey.parse(owner.key)])) as writer:
        link.unlink(missing_ok=True)
        link.symlink_to(victim)
        writer.start_base()
        with pytest.raises(OSError, match="symbolic links"):
            writer.remove_unused() if segment == 1 else writer.append(Step(1, 0, 0, 0, 0, (), (), None))
    assert victim.read_bytes() == content


async def test_follower_detects_directory_replaced_by_symlink(site: Site) -> None:
    await site.catch_up()
    (victim := site.path / "victim").mkdir()
    (victim_file := victim / "000000000009.base").touch()
    with closing(DirectoryWriter(str(site.backups), ())) as writer:
        site.backups.rename(site.path / "moved")
        site.backups.symlink_to(victim)
        writer.remove_unused()
        _, name = writer.start_base()
        await take.back_up_to_file(site.kv, name, dir_fd=writer.dir_fd, overwrite=True, progress=lambda *_: None)
        writer.append(Step(1, 0, 0, 0, 0, (), (), None))
        with pytest.raises(OSError, match="moved or replaced"):
            writer.commit()
    for path in (site.backups, site.backups / "inner"):
        with pytest.raises(kvstore.StartupError, match="symbolic link"):
            DirectoryWriter(str(path), ())
    assert [*victim.iterdir()] == [victim_file]


async def test_follower_does_not_create_lock_through_symlink(site: Site) -> None:
    site.backups.mkdir()
    (site.backups / "LOCK").symlink_to(victim := site.path / "victim")
    with pytest.raises(OSError, match="symbolic links"):
        await site.catch_up()
    assert not victim.exists()


@pytest.mark.parametrize("name", ["MANIFEST", "000000000001.base", "000000000001.log"])
async def test_non_regular_file_is_reported_as_damaged(site: Site, owner: Owner, name: str) -> None:
    await site.catch_up(owner.key)
    (link := site.path / "link").symlink_to(site.backups)
    os.link(path := site.backups / name, copy := site.path / "copy")
    owner.check(link)  # the path may be a symlink, and `cp -al` snapshots contain hard links
    for create_special_file in (partial(os.symlink, copy), os.mkfifo, os.mkdir):
        path.unlink()
        create_special_file(path)
        owner.assert_rejects(site.backups, "backup_damaged")


@pytest.mark.parametrize("body", [b'{"a":' + b"[" * 100_000, b'{"format":3,"label":"\xff"}'], ids=["deep", "binary"])
async def test_malformed_manifest_is_reported_as_damaged(site: Site, owner: Owner, body: bytes) -> None:
    site.backups.mkdir()
    (site.backups / "MANIFEST").write_bytes(hashlib.sha256(body).hexdigest().encode() + b"\n" + body)
    owner.assert_rejects(site.backups, "backup_damaged")


@pytest.mark.parametrize(("is_signed", "is_at_base"), [(True, True), (True, False), (False, True)])
async def test_frame_moved_to_another_segment_fails_the_check(
    site: Site, owner: Owner, monkeypatch: pytest.MonkeyPatch, is_signed: bool, is_at_base: bool
) -> None:
    keys = [owner.key] if is_signed else []
    for segment in range(3):
        with monkeypatch.context() as patched:
            if not is_at_base:
                patched.setattr(directory, "SEGMENT_BYTES", 1)
            await site.kv.add(b"count", 1)
            await site.catch_up(*keys, new_base=is_at_base and segment > 0)
        await site.kv.add(b"count", 1)
        await site.catch_up(*keys)
    check = ("backup", "--check", str(site.backups), *(f"--write-key={key}" for key in keys))
    owner.run(*check)
    paths = sorted(site.backups.glob("*.log"))[:-1]  # the manifest records the size of the last segment
    frames = {path: split_frames(path.read_bytes()) for path in paths}
    before, after = next(pair for pair in pairwise(paths) if len(frames[pair[1]]) > 1)
    before.write_bytes(b"".join([*frames[before], frames[after][0]]))
    after.write_bytes(b"".join(frames[after][1:]))
    assert "backup_damaged" in owner.run(*check, code=1)


async def test_key_can_be_rotated_within_a_chain(site: Site, owner: Owner, capsys: pytest.CaptureFixture[str]) -> None:
    successor = Owner(site, capsys, "next key")
    assert owner.run("backup", "--print-write-key", owner.identity) == f"{owner.key}\n"
    await site.catch_up(owner.key)
    successor.assert_rejects(site.backups)
    await site.kv.add(b"count", 1)
    await site.catch_up(owner.key, successor.key)
    for holder in (owner, successor):
        assert "at revision 2" in holder.restore(site.backups)
    await site.kv.add(b"count", 1)
    await site.catch_up(successor.key)
    assert "at revision 3" in successor.restore(site.backups)
    assert "It is authentic" in owner.run("backup", "--check", site.backups, "--write-key", successor.key)
    successor.identity.write_text(successor.identity.read_text() + owner.identity.read_text())
    successor.check(site.backups)
    assert "at revision 1" in successor.restore(site.backups, "--revision", "1")
    assert not (await site.kv.status()).alarms
