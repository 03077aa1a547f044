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
from kvstore.system.tls.certificates import POLL_INTERVAL_S, CertificateFiles, Reloader, client_context, node_contexts
from tests.support.fakes.pki import Pki


@pytest.fixture
def n1_files(pki: Pki, tmp_path: Path) -> CertificateFiles:
    """Return a private copy of n1's certificate files."""
    for name in ("ca.pem", "n1.pem", "n1.key"):
        shutil.copy2(pki.path / name, tmp_path / name)
    return CertificateFiles(*(str(tmp_path / name) for name in ("ca.pem", "n1.pem", "n1.key")))


def load_error_code(files: CertificateFiles, name: str = "n1") -> str:
    with pytest.raises(StartupError) as caught:
        node_contexts(files, name)
    assert str(Path(files.ca).parent) in caught.value.message, "the message must name the file"
    return caught.value.code


def test_node_reads_the_validity_period_of_its_certificate(n1_files: CertificateFiles) -> None:
    contexts = node_contexts(n1_files, "n1")
    days = (contexts.valid_until_s - contexts.valid_from_s) / 86400
    assert days == pytest.approx(366)  # a year, plus a day for clock skew


@pytest.mark.parametrize("file_name", ["ca.pem", "n1.pem", "n1.key"])
def test_missing_or_malformed_file_is_rejected(n1_files: CertificateFiles, tmp_path: Path, file_name: str) -> None:
    (tmp_path / file_name).write_text("hello\n")
    assert load_error_code(n1_files) == "certificate_unusable"
    (tmp_path / file_name).unlink()
    assert load_error_code(n1_files) == "certificate_unusable"


def test_world_readable_key_is_rejected(n1_files: CertificateFiles) -> None:
    os.chmod(n1_files.key, 0o644)
    assert load_error_code(n1_files) == "file_not_private"
    with pytest.raises(StartupError, match="chmod 600"):
        client_context(n1_files)


def test_mismatched_key_is_rejected(n1_files: CertificateFiles, pki: Pki) -> None:
    shutil.copy2(pki.path / "n2.key", n1_files.key)
    assert load_error_code(n1_files) == "key_mismatch"


def test_certificate_with_a_weak_key_is_rejected(n1_files: CertificateFiles) -> None:
    key = rsa.generate_private_key(65537, 1024)
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "n1")])
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now + timedelta(days=1))
    Path(n1_files.certificate).write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM))
    Path(n1_files.key).write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    with pytest.raises(StartupError, match=r"n1\.pem is insecure .*too small"):
        node_contexts(n1_files, "n1")


def test_ca_with_a_malformed_expiry_date_is_rejected(n1_files: CertificateFiles) -> None:
    certificate = x509.load_pem_x509_certificate(Path(n1_files.ca).read_bytes())
    expiry = certificate.not_valid_after_utc.strftime("%y%m%d").encode()
    broken = certificate.public_bytes(Encoding.DER).replace(expiry, b"999999")
    Path(n1_files.ca).write_text(ssl.DER_cert_to_PEM_cert(broken))
    assert load_error_code(n1_files) == "certificate_unusable"


def test_certificate_that_peers_would_reject_fails_to_load(pki: Pki) -> None:
    assert load_error_code(pki.files("n1-stranger")) == "certificate_untrusted"
    assert load_error_code(pki.files("shop"), "shop") == "certificate_untrusted"  # a client certificate
    assert load_error_code(pki.files("n2")) == "certificate_mismatch"


def test_certificate_outside_its_validity_period_still_loads(pki: Pki) -> None:
    """The local clock may be wrong."""
    for name in ("n1-expired", "n1-early"):
        assert node_contexts(pki.files(name), "n1").accepting.verify_mode is ssl.CERT_OPTIONAL


def test_both_cas_are_trusted_during_rotation(n1_files: CertificateFiles, pki: Pki) -> None:
    with open(n1_files.ca, "ab") as file:
        file.write((pki.path / "stranger.pem").read_bytes())
    for name in ("n1", "n1-stranger"):
        node_contexts(CertificateFiles(n1_files.ca, pki.files(name).certificate, pki.files(name).key), "n1")


class ReloadHarness:
    """Drives a `Reloader` for n1's contexts with a fake clock, and records its errors."""

    def __init__(self, files: CertificateFiles) -> None:
        self.now_s = 0.0
        self.errors: list[str] = []
        paths = (files.ca, files.certificate, files.key)
        self.reloader = Reloader(paths, lambda: node_contexts(files, "n1"), self.report, lambda: self.now_s)

    def report(self, error: KvError) -> None:
        self.errors.append(error.code)

    def poll(self) -> object:
        self.now_s += POLL_INTERVAL_S
        return self.reloader.get()


def test_renewed_files_are_loaded_once_key_and_certificate_match(n1_files: CertificateFiles, pki: Pki) -> None:
    harness = ReloadHarness(n1_files)
    first = harness.reloader.get()
    assert harness.poll() is first
    shutil.copy(pki.path / "n1-early.key", n1_files.key)
    assert harness.poll() is first  # the new certificate has not been written yet
    shutil.copy(pki.path / "n1-early.pem", n1_files.certificate)
    assert harness.reloader.get() is first  # the poll interval has not elapsed
    second = harness.poll()
    assert second is not first
    assert harness.poll() is second
    assert harness.errors == []


def test_file_is_reloaded_even_if_size_and_mtime_are_unchanged(tmp_path: Path) -> None:
    """All secrets have the same size, and `cp -p` preserves the mtime, which some packages always set to 0."""
    path = tmp_path / "secret"
    now_s = 0.0
    path.write_text("old")
    os.utime(path, (0, 0))
    reloader = Reloader((str(path),), path.read_text, print, lambda: now_s)
    changed_ns = path.stat().st_ctime_ns
    while path.stat().st_ctime_ns == changed_ns:  # file system timestamps are coarse
        path.write_text("new")
        os.utime(path, (0, 0))
    now_s += POLL_INTERVAL_S
    assert reloader.get() == "new"


def test_invalid_files_are_ignored_and_reported_once(n1_files: CertificateFiles, pki: Pki) -> None:
    harness = ReloadHarness(n1_files)
    first = harness.reloader.get()
    os.unlink(n1_files.key)
    for _ in range(4):
        assert harness.poll() is first
    assert harness.errors == ["certificate_unusable"]
    shutil.copy(pki.path / "n2.key", n1_files.key)
    for _ in range(4):
        assert harness.poll() is first
    assert harness.errors == ["certificate_unusable", "key_mismatch"]
    shutil.copy(pki.path / "n1.key", n1_files.key)
    assert harness.poll() is not first


def test_reload_is_retried_after_running_out_of_descriptors(n1_files: CertificateFiles, pki: Pki) -> None:
    harness = ReloadHarness(n1_files)
    first = harness.reloader.get()
    shutil.copy(pki.path / "n1-early.key", n1_files.key)
    shutil.copy(pki.path / "n1-early.pem", n1_files.certificate)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        contexts = [harness.poll() for _ in range(4)]
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert contexts == [first] * 4
    assert harness.poll() is not first
    assert harness.errors == ["certificate_unusable"]
