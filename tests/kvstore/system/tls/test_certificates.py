"""Tests for validating certificate files and reloading renewed ones."""

from __future__ import annotations

import os
import resource
import shutil
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from kvstore.protocol.errors import KvError, StartupError
from kvstore.system.tls.certificates import POLL_S, CertificateFiles, Reloader, client_context, node_contexts
from tests.support.fakes.pki import Pki


@pytest.fixture
def own(pki: Pki, tmp_path: Path) -> CertificateFiles:
    """Return a private copy of n1's certificate files."""
    for name in ("ca.pem", "n1.pem", "n1.key"):
        shutil.copy2(pki.path / name, tmp_path / name)
    return CertificateFiles(*(str(tmp_path / name) for name in ("ca.pem", "n1.pem", "n1.key")))


def code_of(files: CertificateFiles, name: str = "n1") -> str:
    with pytest.raises(StartupError) as caught:
        node_contexts(files, name)
    assert str(Path(files.ca).parent) in caught.value.message, "the message must name the file"
    return caught.value.code


def test_a_node_reads_when_its_certificate_ends(own: CertificateFiles) -> None:
    contexts = node_contexts(own, "n1")
    days = (contexts.valid_until_s - contexts.valid_from_s) / 86400
    assert days == pytest.approx(366)  # a year, plus a day for clock skew


@pytest.mark.parametrize("broken", ["ca.pem", "n1.pem", "n1.key"])
def test_a_file_that_is_missing_or_holds_something_else(own: CertificateFiles, tmp_path: Path, broken: str) -> None:
    (tmp_path / broken).write_text("hello\n")
    assert code_of(own) == "certificate_unusable"
    (tmp_path / broken).unlink()
    assert code_of(own) == "certificate_unusable"


def test_a_key_that_others_can_read(own: CertificateFiles) -> None:
    os.chmod(own.key, 0o644)
    assert code_of(own) == "file_not_private"
    with pytest.raises(StartupError, match="chmod 600"):
        client_context(own)


def test_a_key_of_another_certificate(own: CertificateFiles, pki: Pki) -> None:
    shutil.copy2(pki.path / "n2.key", own.key)
    assert code_of(own) == "key_mismatch"


def test_a_certificate_with_a_weak_key(own: CertificateFiles) -> None:
    key = rsa.generate_private_key(65537, 1024)
    name, now = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "n1")]), datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now + timedelta(days=1))
    Path(own.certificate).write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM))
    Path(own.key).write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    with pytest.raises(StartupError, match=r"n1\.pem is insecure .*too small"):
        node_contexts(own, "n1")


def test_a_ca_with_a_damaged_time(own: CertificateFiles) -> None:
    found = x509.load_pem_x509_certificate(Path(own.ca).read_bytes())
    until = found.not_valid_after_utc.strftime("%y%m%d").encode()
    broken = found.public_bytes(Encoding.DER).replace(until, b"999999")
    Path(own.ca).write_text(ssl.DER_cert_to_PEM_cert(broken))
    assert code_of(own) == "certificate_unusable"


def test_a_certificate_that_the_other_nodes_would_refuse(pki: Pki) -> None:
    assert code_of(pki.files("n1-stranger")) == "certificate_untrusted"
    assert code_of(pki.files("shop"), "shop") == "certificate_untrusted"  # a client certificate
    assert code_of(pki.files("n2")) == "certificate_mismatch"


def test_a_certificate_out_of_its_time_is_no_error_because_the_clock_may_be_wrong(pki: Pki) -> None:
    for name in ("n1-expired", "n1-early"):
        assert node_contexts(pki.files(name), "n1").accepting.verify_mode is ssl.CERT_OPTIONAL


def test_while_a_ca_is_replaced_both_are_trusted(own: CertificateFiles, pki: Pki) -> None:
    with open(own.ca, "ab") as file:
        file.write((pki.path / "stranger.pem").read_bytes())
    for name in ("n1", "n1-stranger"):
        node_contexts(CertificateFiles(own.ca, pki.files(name).certificate, pki.files(name).key), "n1")


class Keeper:
    """Drives a `Reloader` for n1's contexts with a fake clock, and records its errors."""

    def __init__(self, files: CertificateFiles) -> None:
        self.now_s = 0.0
        self.errors: list[str] = []
        paths = (files.ca, files.certificate, files.key)
        self.kept = Reloader(paths, lambda: node_contexts(files, "n1"), self.report, lambda: self.now_s)

    def report(self, error: KvError) -> None:
        self.errors.append(error.code)

    def later(self) -> object:
        self.now_s += POLL_S
        return self.kept.get()


def test_renewed_files_are_taken_up_once_they_fit_together(own: CertificateFiles, pki: Pki) -> None:
    keeper = Keeper(own)
    first = keeper.kept.get()
    assert keeper.later() is first
    shutil.copy(pki.path / "n1-early.key", own.key)
    assert keeper.later() is first  # the new certificate has not been written yet
    shutil.copy(pki.path / "n1-early.pem", own.certificate)
    assert keeper.kept.get() is first  # the poll interval has not elapsed
    second = keeper.later()
    assert second is not first
    assert keeper.later() is second
    assert keeper.errors == []


def test_a_file_is_read_again_if_it_keeps_its_size_and_its_time(tmp_path: Path) -> None:
    """All secrets have the same size, and `cp -p` preserves the mtime, which some packages always set to 0."""
    path, now_s = tmp_path / "secret", 0.0
    path.write_text("old")
    os.utime(path, (0, 0))
    kept = Reloader((str(path),), path.read_text, print, lambda: now_s)
    changed_ns = path.stat().st_ctime_ns
    while path.stat().st_ctime_ns == changed_ns:  # file system timestamps are coarse
        path.write_text("new")
        os.utime(path, (0, 0))
    now_s += POLL_S
    assert kept.get() == "new"


def test_wrong_files_change_nothing_and_are_reported_once(own: CertificateFiles, pki: Pki) -> None:
    keeper = Keeper(own)
    first = keeper.kept.get()
    os.unlink(own.key)
    for _ in range(4):
        assert keeper.later() is first
    assert keeper.errors == ["certificate_unusable"]
    shutil.copy(pki.path / "n2.key", own.key)
    for _ in range(4):
        assert keeper.later() is first
    assert keeper.errors == ["certificate_unusable", "key_mismatch"]
    shutil.copy(pki.path / "n1.key", own.key)
    assert keeper.later() is not first


def test_files_that_are_renewed_while_descriptors_are_short_are_taken_up_later(own: CertificateFiles, pki: Pki) -> None:
    keeper = Keeper(own)
    first = keeper.kept.get()
    shutil.copy(pki.path / "n1-early.key", own.key)
    shutil.copy(pki.path / "n1-early.pem", own.certificate)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        meanwhile = [keeper.later() for _ in range(4)]
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert meanwhile == [first] * 4
    assert keeper.later() is not first
    assert keeper.errors == ["certificate_unusable"]
