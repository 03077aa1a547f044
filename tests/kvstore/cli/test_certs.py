from __future__ import annotations

import json
import stat
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from kvstore.cli.certs.authority import new_authority
from kvstore.cli.main import run
from kvstore.system.tls.certificates import certificate_files, client_context, node_contexts


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    assert run(["certs", "init"]) == 0
    assert run(["certs", "node", "n1", "--address", "10.0.0.1", "--address", "shop-1.example"]) == 0
    assert run(["certs", "client", "shop"]) == 0
    return tmp_path / "certs"


def list_certificates(capsys: pytest.CaptureFixture[str]) -> dict[str, dict[str, object]]:
    capsys.readouterr()
    assert run(["certs", "show", "--output", "json"]) == 0
    return {entry["file"]: entry for entry in json.loads(capsys.readouterr().out)}


def test_generated_files_load_into_node_and_client_contexts(directory: Path) -> None:
    files = certificate_files(f"{directory}/ca.pem", f"{directory}/n1.pem")
    assert files is not None
    assert node_contexts(files, "n1").valid_until_s > 0
    files = certificate_files(f"{directory}/ca.pem", f"{directory}/shop.pem")
    assert files is not None
    client_context(files)


def test_private_keys_are_readable_only_by_their_owner(directory: Path) -> None:
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in directory.iterdir()}
    assert {name for name in modes if name.endswith(".key")} == {"ca.key", "n1.key", "shop.key"}
    assert all(mode == 0o600 for name, mode in modes.items() if name.endswith(".key"))


def test_rerunning_the_command_renews_the_certificate(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    before = list_certificates(capsys)
    old_files = {path.name: path.read_bytes() for path in directory.iterdir()}
    assert run(["certs", "node", "n1", "--days", "500"]) == 0
    assert run(["certs", "init", "--days", "5000"]) == 0
    after = list_certificates(capsys)
    assert after["n1.pem"]["addresses"] == before["n1.pem"]["addresses"]
    for name in ("n1.pem", "ca.pem"):
        assert str(after[name]["valid_until"]) > str(before[name]["valid_until"])
    assert (directory / "n1.key").read_bytes() != old_files["n1.key"]
    assert (directory / "ca.key").read_bytes() == old_files["ca.key"]
    for name in ("n1", "shop"):  # both were signed before the CA was renewed
        files = certificate_files(f"{directory}/ca.pem", f"{directory}/{name}.pem")
        assert files is not None
        client_context(files)
    assert sorted(old_files) == sorted(path.name for path in directory.iterdir())


@pytest.mark.parametrize(
    ("arguments", "exit_code", "text"),
    [
        (("client", "n1"), 5, "is a node certificate"),
        (("node", "shop"), 5, "is a client certificate"),
        (("node", "ca"), 2, "invalid name"),
        (("node", "../n1"), 2, "invalid name"),
        (("node", "n2", "--address", "10.0.0.1:7421"), 2, "neither a host name nor an IP address"),
        (("node", "n2", "--certs", "elsewhere"), 5, "kvstore certs init"),
    ],
)
def test_invalid_arguments_change_no_files(
    directory: Path, capsys: pytest.CaptureFixture[str], arguments: tuple[str, ...], exit_code: int, text: str
) -> None:
    before = {path.name: path.read_bytes() for path in directory.iterdir()}
    assert run(["certs", *arguments]) == exit_code
    assert text in " ".join(capsys.readouterr().err.split())
    assert {path.name: path.read_bytes() for path in directory.iterdir()} == before


def test_signing_warns_if_ca_expires_soon_and_fails_if_expired(
    directory: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The new certificate would otherwise look valid although no peer accepts it."""
    started_at = datetime.now(UTC)
    assert run(["certs", "init", "--days", "7"]) == 0
    expiries = [now + timedelta(days=7) for now in (started_at, datetime.now(UTC))]  # midnight may have passed
    capsys.readouterr()
    assert run(["certs", "node", "n1"]) == 0
    output = capsys.readouterr()
    assert any(f"valid until {expiry:%Y-%m-%d}" in output.out for expiry in expiries)
    assert "renew it with `kvstore certs init`" in output.err
    old = new_authority(7, key=(directory / "ca.key").read_bytes(), now=datetime.now(UTC) - timedelta(days=8))
    (directory / "ca.pem").write_bytes(old.certificate)
    before = (directory / "n1.pem").read_bytes()
    assert run(["certs", "node", "n1"]) == 5
    assert "expired on" in capsys.readouterr().err
    assert (directory / "n1.pem").read_bytes() == before


def test_ca_with_missing_key_is_not_replaced(directory: Path) -> None:
    (directory / "ca.key").unlink()
    before = (directory / "ca.pem").read_bytes()
    assert run(["certs", "init"]) == 5
    assert (directory / "ca.pem").read_bytes() == before
