from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore import Client
from kvstore.backup import take as client_backup
from kvstore.cli.main import run
from tests.kvstore.backup.encryption_keys import generate_key
from tests.kvstore.backup.mangled_keys import MANGLINGS
from tests.kvstore.backup.sites import write_empty_backup


def test_restoring_encrypted_backup_requires_its_private_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(client_backup, "back_up", write_empty_backup)
    monkeypatch.setattr(Client, "note_backup", AsyncMock())
    monkeypatch.chdir(tmp_path)
    primary = generate_key(tmp_path / "mine")
    spare = generate_key(tmp_path / "spare")
    generate_key(tmp_path / "other")
    assert run(["backup", "clear"]) == 0
    assert run(["backup", "file", "--write-key", primary, "--write-key", spare]) == 0
    assert Path("file").read_bytes().startswith(b"age-encryption.org/v1")
    assert Path("clear").read_bytes()[:40] not in Path("file").read_bytes()
    for identity, code, message in (
        ([], 2, "the backup is encrypted: pass the private key file with --identity"),
        (["--identity", "other"], 5, "cannot be decrypted with the key in"),
        (["--identity", "clear"], 5, "contains no age private key"),
    ):
        capsys.readouterr()
        assert run(["restore", "file", "--data-dir", "data", *identity]) == code
        assert message in capsys.readouterr().err
    for name in ("mine", "spare"):
        assert run(["restore", "file", "--data-dir", name + ".data", "--identity", name]) == 0

    damaged = bytearray(Path("file").read_bytes())
    damaged[-1] ^= 1
    Path("file").write_bytes(damaged)
    capsys.readouterr()
    assert run(["restore", "file", "--data-dir", "data", "--identity", "mine"]) != 0
    assert "backup_damaged" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("key", "message"), [(f"age1x:{'5' * 64}", "valid age public key"), (f"age1x:{'5' * 63}", "malformed write key")]
)
def test_invalid_write_key_leaves_no_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], key: str, message: str
) -> None:
    assert run(["backup", str(tmp_path / "file"), "--write-key", key]) == 5
    error = capsys.readouterr().err
    assert message in error
    assert "555" not in error.replace(str(tmp_path), "")
    assert list(tmp_path.iterdir()) == []


@pytest.fixture
def follower(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Replace the follower's loop, so that the command returns once it has opened its directory."""
    follower = Mock(return_value=Mock(run=AsyncMock()))
    monkeypatch.setattr("kvstore.cli.backup.Follower", follower)
    monkeypatch.setattr("kvstore.cli.backup.server_log", Mock())
    monkeypatch.setenv("KVSTORE_WRITE_KEYS", "")  # as in the deployments' default settings
    monkeypatch.chdir(tmp_path)
    return follower


def test_follower_with_only_a_recipient_writes_no_plaintext(
    follower: Mock, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    write_key = generate_key(Path("key"))
    public, _ = write_key.split(":")
    monkeypatch.setenv("RECIPIENT", public)
    assert run(["backup", "--follow", "backups"]) == 2
    error = capsys.readouterr().err
    assert "RECIPIENT contains a public key" in error
    assert "--print-write-key" in error
    assert not Path("backups").exists()

    monkeypatch.setenv("KVSTORE_WRITE_KEYS", write_key)
    assert run(["backup", "--follow", "backups"]) == 0
    assert follower.call_args.args[1].recipients == (public,)


@pytest.mark.parametrize("value", ["", "ada@example.com"])
def test_follower_without_any_key_writes_plaintext(follower: Mock, monkeypatch: pytest.MonkeyPatch, value: str) -> None:
    monkeypatch.setenv("RECIPIENT", value)
    monkeypatch.setenv("SOPS_AGE_RECIPIENTS", generate_key(Path("key")).split(":")[0])  # another program's key
    assert run(["backup", "--follow", "backups"]) == 0
    assert follower.call_args.args[1].recipients == ()


@pytest.mark.parametrize("mangle", MANGLINGS.values(), ids=MANGLINGS)
@pytest.mark.parametrize("is_marked", [True, False])
def test_identity_may_come_from_a_password_manager_or_an_editor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mangle: Callable[[str], bytes], is_marked: bool
) -> None:
    monkeypatch.setattr(client_backup, "back_up", write_empty_backup)
    monkeypatch.setattr(Client, "note_backup", AsyncMock())
    monkeypatch.chdir(tmp_path)
    key = Path("key")
    assert run(["backup", "file", "--write-key", generate_key(key)]) == 0
    key.write_bytes(mangle(key.read_text() + ("# signed-backups-only\n" if is_marked else "# not signed-backups-only")))
    check = ["backup", "--check", "file", "--identity", "key"]
    assert (run(check), run([*check, "--allow-unauthenticated"])) == (0, int(is_marked))


@pytest.mark.parametrize(
    "template", ["# {old}\n{new}", "# retired: {old}\n{new}", "# {old} {new}", "{new}\n{new:.70}", "{old:.70} {new}"]
)
def test_disabled_or_incomplete_key_is_never_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], template: str
) -> None:
    monkeypatch.setattr(client_backup, "back_up", write_empty_backup)
    monkeypatch.setattr(Client, "note_backup", AsyncMock())
    monkeypatch.chdir(tmp_path)
    old, new = Path("old"), Path("new")
    assert run(["backup", "file", "--write-key", generate_key(old)]) == 0
    generate_key(new)
    new.write_text(template.format(old=old.read_text().split()[-1], new=new.read_text().split()[-1]))
    assert run(["backup", "--check", "file", "--identity", "new"]) != 0
    assert "AGE-SECRET-KEY-1" not in capsys.readouterr().err


def test_backup_keys_may_have_a_byte_order_mark(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_backup, "back_up", write_empty_backup)
    monkeypatch.setattr(Client, "note_backup", AsyncMock())
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVSTORE_WRITE_KEYS", "\ufeff" + generate_key(Path("key")))
    assert run(["backup", "file"]) == 0
    monkeypatch.delenv("KVSTORE_WRITE_KEYS")
    key_line = Path("key").read_text().splitlines()[-1]
    Path("key").write_text(key_line, encoding="utf-8-sig")
    assert run(["backup", "--check", "file", "--identity", "key"]) == 0
    Path("key").write_text(f"# signed-backups-only\n{key_line}", encoding="utf-8-sig")
    assert run(["backup", "--check", "file", "--identity", "key", "--allow-unauthenticated"]) == 1
