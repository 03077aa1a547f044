"""Clients and servers report when the certificate that they use expires."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest

import kvstore
from kvstore import unstable
from kvstore.cli.certs.authority import issue
from kvstore.system.tls import certificates
from tests.support.fakes.pki import Pki


def days_until(expires_at_s: int | None) -> int:
    assert expires_at_s is not None
    return round((expires_at_s - time.time()) / 86400)


async def test_expiry_changes_only_when_renewed_files_are_in_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(certificates, "POLL_INTERVAL_S", 0.0)
    pki = Pki(tmp_path)
    pki.write("shop", issue(pki.authority, "shop", None, days=5))
    files = pki.files("shop")
    server = unstable.accept_tls(asyncio.Protocol, certificate=files.certificate)
    async with kvstore.connect(f"kvstore://127.0.0.1:1?ca={files.ca}&certificate={files.certificate}") as client:
        renewed = issue(pki.authority, "shop", None, days=90)
        (pki.path / "shop.pem").write_bytes(renewed.certificate)  # unusable without its key
        assert days_until(unstable.client_certificate_expiry(client)) == days_until(server.expires_at_s) == 5
        pki.write("shop", renewed)
        assert days_until(unstable.client_certificate_expiry(client)) == days_until(server.expires_at_s) == 90


def test_server_is_not_renewed_with_a_node_certificate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(certificates, "POLL_INTERVAL_S", 0.0)
    pki = Pki(tmp_path)
    pki.write("shop", issue(pki.authority, "shop", None, days=5))
    server = unstable.accept_tls(asyncio.Protocol, certificate=pki.files("shop").certificate)
    for suffix in (".pem", ".key"):
        (pki.path / f"shop{suffix}").write_bytes((pki.path / f"n1{suffix}").read_bytes())
    assert days_until(server.expires_at_s) == 5


@pytest.mark.parametrize(
    ("name", "ca", "days"),
    [("shop-issuing", "root", 7), ("shop-issuing-alone", "both", 7), ("", "both", 7), ("shop", "old-and-new", 365)],
)
def test_only_the_cas_of_a_certificate_limit_it(tmp_path: Path, name: str, ca: str, days: int) -> None:
    pki = Pki(tmp_path)
    pki.write_intermediate_cas(root_days=7)
    (tmp_path / "old-and-new.pem").write_bytes((tmp_path / "root.pem").read_bytes() + pki.authority.certificate)
    assert days_until(certificates.read_expiry(pki.files(name, ca))) == days


async def test_client_without_tls_has_no_expiry() -> None:
    async with kvstore.connect("127.0.0.1:1") as client:
        assert unstable.client_certificate_expiry(client) is None
