from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from kvstore import Client
from kvstore.backup import take as client_backup
from kvstore.cli.main import run
from tests.kvstore.backup.encryption_keys import generate_key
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
    ("option", "value", "code", "message"),
    [
        ("--write-key", f"age1x:{'5' * 64}", 5, "valid age public key"),
        ("--write-key", f"age1x:{'5' * 63}", 5, "malformed write key"),
        ("--recipient", "age1x", 2, "--print-write-key"),
    ],
)
def test_invalid_write_key_leaves_no_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], option: str, value: str, code: int, message: str
) -> None:
    assert run(["backup", str(tmp_path / "file"), option, value]) == code
    error = capsys.readouterr().err
    assert message in error
    assert "555" not in error.replace(str(tmp_path), "")
    assert list(tmp_path.iterdir()) == []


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
