"""Loads the certificates of nodes and clients, and builds TLS contexts from them.

- Files are in PEM format, and may come from `kvstore certs` or any other CA.
- `Reloader` picks up renewed files for new connections without a restart. `trust.py` revalidates open connections.

Nodes and clients require TLS 1.3, since there are no older peers to support.
"""

from __future__ import annotations

import os
import ssl
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Generic, TypeVar

from msgspec import Struct

from kvstore.protocol.errors import KvError, StartupError
from kvstore.system.files.paths import absolute_path
from kvstore.system.files.private import check_private
from kvstore.system.tls.x509 import (
    Authorities,
    Certificate,
    chain_expiry,
    parse_authorities,
    unverified_certificate,
    verified_certificate,
)

# The minimum interval between checks for changed files. A check adds a few microseconds to a new connection.
POLL_INTERVAL_S = 1.0
# A month leaves enough time to notice the warning and renew the certificates of a whole cluster.
EXPIRY_WARNING_S = 30 * 86400
# OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which the ssl module does not expose.
_NO_CHECK_TIME = ssl.VerifyFlags(0x200000)

T = TypeVar("T")


class CertificateFiles(Struct, frozen=True):
    """Paths of PEM files.

    - `ca`: one or more trusted CAs, which need not be roots.
    - `certificate`, `key`: this process's own identity. Optional for clients.
    """

    ca: str
    certificate: str = ""
    key: str = ""


def certificate_files(ca: str, certificate: str = "", key: str = "") -> CertificateFiles | None:
    """Return the files as absolute paths, or None if none is given.

    The key for `n1.pem` defaults to `n1.key`. Raises `ValueError` if a required path is not given.
    """
    if not ca:
        if certificate or key:
            raise ValueError("a certificate requires a CA: specify the CA file too")
        return None
    if not certificate:
        if key:
            raise ValueError("a key requires a certificate: specify the certificate file too")
        return CertificateFiles(absolute_path(ca))
    path = absolute_path(certificate)
    return CertificateFiles(absolute_path(ca), path, absolute_path(key) if key else f"{os.path.splitext(path)[0]}.key")


class NodeContexts(Struct, frozen=True):
    """A node's TLS contexts for incoming and outgoing connections, and its certificate's validity in Unix time.

    `valid_until_s` is the earliest expiry in the chain. Neither context checks host names, because a node's name is not
    its address; `raft/wire/transport.py` checks the name instead.
    """

    accepting: ssl.SSLContext
    dialling: ssl.SSLContext
    valid_from_s: float
    valid_until_s: float
    authorities: Authorities


class Reloader(Generic[T]):
    """Caches a value loaded from files, and reloads it when any of them changes.

        key = Reloader((path,), lambda: validate_key(path), log.error)
        key.get()

    `get` checks the files at most once a second by default. Certificates and secrets can thus change without a restart.
    """

    def __init__(
        self,
        paths: tuple[str, ...],
        load: Callable[[], T],
        report: Callable[[KvError], None],
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        """Load the initial value, propagating any `StartupError` from `load`.

        If a reload fails, the last good value is kept and the error is passed to `report` once. Every poll retries,
        because the cause, such as running out of descriptors, may clear without the files changing.
        """
        self._paths = paths
        self._load = load
        self._report = report
        self._monotonic = monotonic
        self._polled_at = monotonic()
        self._loaded_signature = self._signature()
        self._failed_signature: object = None
        self._reported_signature: object = None
        self._value = load()

    def get(self, *, check_now: bool = False) -> T:
        """Return the current value. With `check_now`, check the files even if the poll interval has not elapsed."""
        now = self._monotonic()
        if check_now or now - self._polled_at >= POLL_INTERVAL_S:
            self._polled_at = now
            signature = self._signature()
            if signature != self._loaded_signature:
                self._reload(signature)
        return self._value

    def _reload(self, signature: object) -> None:
        try:
            self._value = self._load()
        except StartupError as error:
            # The files may be replaced one at a time, so report the error only if it persists for a second poll.
            if signature != self._failed_signature:
                self._failed_signature = signature
            elif signature != self._reported_signature:
                self._reported_signature = signature
                self._report(error)
        else:
            self._loaded_signature = signature
            self._failed_signature = None
            self._reported_signature = None

    def _signature(self) -> object:
        return tuple(_file_signature(path) for path in self._paths)


def _file_signature(path: str) -> tuple[int, ...]:
    with suppress(OSError):
        info = os.stat(path)
        return info.st_ino, info.st_mtime_ns, info.st_ctime_ns, info.st_size, info.st_mode, info.st_uid
    return ()


def client_context(files: CertificateFiles) -> ssl.SSLContext:
    """Return a client context, which verifies the host name in the node's certificate.

    Raises `StartupError`: `certificate_unusable`, `key_mismatch` or `file_not_private`.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    _configure_context(context, files)
    return context


def server_context(files: CertificateFiles) -> ssl.SSLContext:
    """Return a context for a public server, which allows TLS 1.2 and requests no client certificate.

    Raises the same errors as `client_context`.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION  # by renegotiating, a client could keep the server busy
    _load_cert_chain(context, files)
    return context


def node_contexts(files: CertificateFiles, name: str) -> NodeContexts:
    """Return the contexts for the node `name`.

    Raises the same errors as `client_context`, plus `certificate_untrusted` if peers would reject the certificate, and
    `certificate_mismatch` if it was not issued for this node. The validity period is not checked, because the clock may
    be wrong.
    """
    accepting = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    accepting.verify_mode = ssl.CERT_OPTIONAL
    accepting.num_tickets = 0  # sessions are never resumed
    dialling = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    dialling.check_hostname = False
    for context in (accepting, dialling):
        _configure_context(context, files)
    certificate = _self_test(accepting, dialling, files)
    if name not in certificate.node_names:
        raise StartupError(
            f"{files.certificate} is a certificate for {', '.join(sorted(certificate.node_names)) or 'a client'}, not "
            f"for {name}: create one with `kvstore certs node {name}`",
            code="certificate_mismatch",
        )
    authorities = read_authorities(files.ca)
    return NodeContexts(accepting, dialling, certificate.valid_from, certificate.expires_at(authorities), authorities)


def certificate_time(certificate: Mapping[str, Any], field: str) -> float:
    """Return `notBefore` or `notAfter` as a Unix time. Raises ValueError if the field is malformed."""
    return ssl.cert_time_to_seconds(str(certificate[field]))


def _configure_context(context: ssl.SSLContext, files: CertificateFiles) -> None:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    _load_authorities(context, files.ca)
    cas = context.get_ca_certs()
    if {ca["issuer"] for ca in cas} - {ca["subject"] for ca in cas}:
        # An issuing CA without its root is itself a trust anchor, and its sibling CAs are not trusted. If the file does
        # contain the roots, OpenSSL must verify the full chain, because roots may carry constraints.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if files.certificate:
        _load_cert_chain(context, files)


def _load_cert_chain(context: ssl.SSLContext, files: CertificateFiles) -> None:
    _check_readable(files.certificate)
    _check_readable(files.key)
    check_private(files.key)
    try:
        context.load_cert_chain(files.certificate, files.key, password="")  # stop OpenSSL from prompting
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise StartupError(
                f"{files.key} is not the key of {files.certificate}: copy both files again from the same source",
                code="key_mismatch",
            ) from None
        if error.reason is not None and error.reason.endswith(("_TOO_SMALL", "_TOO_WEAK")):
            raise StartupError(
                f"{files.certificate} is insecure ({error.reason.replace('_', ' ').lower()}): create a new one with "
                "an ECDSA key, or an RSA key of at least 2,048 bits",
                code="certificate_unusable",
            ) from None
        _load_authorities(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), files.certificate)  # raises if that file is invalid
        raise StartupError(
            f"{files.key} contains no private key, or an encrypted one: use a PEM file without a password",
            code="certificate_unusable",
        ) from None


def read_authorities(path: str) -> Authorities:
    """Return the CAs in a file. Raises `StartupError(certificate_unusable)`."""
    try:
        with open(path, "rb") as file:
            return parse_authorities(file.read())
    except (OSError, ValueError) as error:
        raise StartupError(f"{path} cannot be used ({error}): copy it again", code="certificate_unusable") from None


def read_expiry(files: CertificateFiles) -> int:
    """Return when the certificate or one of its CAs expires, in Unix time. Raises `StartupError(certificate_unusable)`.

    Without a certificate, this is when the last trusted CA expires.
    """
    if not files.certificate:
        return max(read_authorities(files.ca).values(), default=0)
    try:
        return chain_expiry(Path(files.certificate).read_bytes(), Path(files.ca).read_bytes())
    except (OSError, ValueError) as error:
        message = f"{files.certificate} cannot be used ({error}): copy it again"
        raise StartupError(message, code="certificate_unusable") from None


def _load_authorities(context: ssl.SSLContext, path: str) -> None:
    _check_readable(path)
    try:
        context.load_verify_locations(path)
    except ssl.SSLError:
        raise StartupError(
            f"{path} contains no certificate: use a PEM file with a -----BEGIN CERTIFICATE----- line",
            code="certificate_unusable",
        ) from None


def _check_readable(path: str) -> None:
    try:
        with open(path, "rb"):
            return
    except OSError as error:
        raise StartupError(
            f"{path} cannot be read ({error.strerror}): see `kvstore certs` for how to create and install certificates",
            code="certificate_unusable",
        ) from None


def _self_test(accepting: ssl.SSLContext, dialling: ssl.SSLContext, files: CertificateFiles) -> Certificate:
    """Perform a handshake with ourselves to check that peers would accept our certificate, and return it."""
    try:
        certificate = verified_certificate(_handshake(accepting, dialling)[1])
    except ssl.SSLCertVerificationError as error:
        raise StartupError(
            f"other nodes would reject {files.certificate} ({error.verify_message}): its chain must lead to a CA in "
            f"{files.ca}, any intermediate CAs must follow it in its file, and its extended key usage must allow "
            "serverAuth and clientAuth",
            code="certificate_untrusted",
        ) from None
    except (ssl.SSLError, ValueError) as error:
        reason = error.reason if isinstance(error, ssl.SSLError) else error
        raise StartupError(
            f"{files.certificate} or {files.ca} is damaged ({reason}): copy both files again",
            code="certificate_unusable",
        ) from None
    assert certificate, "expected the client side of the handshake to present a certificate"
    return certificate


def is_valid_for_host(contexts: NodeContexts, files: CertificateFiles, host: str) -> bool:
    """Return whether clients that connect to `host` would accept this node's certificate."""
    try:
        _handshake(contexts.accepting, client_context(files), host)
    except ssl.SSLCertVerificationError:
        return False
    return True


def uses_node_certificate(server: ssl.SSLContext) -> bool:
    """Return whether a server context presents a certificate from `kvstore certs node`."""
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname, client.verify_mode = False, ssl.CERT_NONE
    try:
        certificate = unverified_certificate(_handshake(server, client)[0])
    except (ssl.SSLError, ValueError):
        return False  # the certificate is damaged, which clients will report
    return certificate.issued_by_own_ca and certificate.purpose == "node"


def _handshake(
    accepting: ssl.SSLContext, dialling: ssl.SSLContext, host: str | None = None
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Perform an in-memory handshake, ignoring validity periods, and return the (client, server) ends.

    Raises `ssl.SSLCertVerificationError`.
    """
    to_acceptor = ssl.MemoryBIO()
    to_dialler = ssl.MemoryBIO()
    flags = accepting.verify_flags, dialling.verify_flags
    accepting.verify_flags |= _NO_CHECK_TIME
    dialling.verify_flags |= _NO_CHECK_TIME
    dialler = dialling.wrap_bio(to_dialler, to_acceptor, server_hostname=host)
    acceptor = accepting.wrap_bio(to_acceptor, to_dialler, server_side=True)
    accepting.verify_flags, dialling.verify_flags = flags
    for side in (dialler, acceptor, dialler, acceptor):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return dialler, acceptor
