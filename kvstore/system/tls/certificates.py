"""The certificates of a node or a client, and the TLS contexts that are made of them.

- The files are PEM files. Their names are chosen by the operator: `kvstore certs` makes them, and so does any other
  authority.
- Files are checked before they are used. An error names the file, the reason and what to do.
- `Kept` reloads renewed files without a restart. New connections use them. `trust.py` decides about open ones.

Nodes and their clients speak only TLS 1.3, because all of them are as new as that.
"""

from __future__ import annotations

import os
import ssl
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Generic, TypeVar

from msgspec import Struct

from kvstore.protocol.errors import KvError, StartupError
from kvstore.system.files.paths import absolute_path
from kvstore.system.files.private import check_private
from kvstore.system.tls.x509 import Authorities, Certificate, authorities_in, claimed_by, shown_by

# New files are noticed after this time. A poll costs some microseconds, at a new connection.
POLL_S = 1.0
# OpenSSL's X509_V_FLAG_NO_CHECK_TIME. The module ssl has no name for it.
_ANY_TIME = ssl.VerifyFlags(0x200000)

T = TypeVar("T")


class CertificateFiles(Struct, frozen=True):
    """Paths of PEM files.

    - `ca`: the authorities that this process trusts. There may be several in the file, and they need not be roots.
    - `certificate`, `key`: what this process shows to others. A client may have none.
    """

    ca: str
    certificate: str = ""
    key: str = ""


def certificate_files(ca: str, certificate: str = "", key: str = "") -> CertificateFiles | None:
    """Return the files with absolute paths, or None if none is given.

    The key of `n1.pem` is in `n1.key`, unless another one is given. Raises `ValueError` if a file is missing.
    """
    if not ca:
        if certificate or key:
            raise ValueError("a certificate needs the CA of the others: also give its file")
        return None
    if not certificate:
        if key:
            raise ValueError("a key needs its certificate: also give its file")
        return CertificateFiles(absolute_path(ca))
    own = absolute_path(certificate)
    return CertificateFiles(absolute_path(ca), own, absolute_path(key) if key else f"{os.path.splitext(own)[0]}.key")


class NodeContexts(Struct, frozen=True):
    """The TLS contexts of a node, for both ends of its connections, and when its certificate is valid (in seconds since
    1970). It expires with the first certificate of its chain that expires.

    Neither context looks at the names in a certificate. `raft/wire/transport.py` does that, because the name of a node
    is not its address.
    """

    accepting: ssl.SSLContext
    dialling: ssl.SSLContext
    valid_from_s: float
    valid_until_s: float
    authorities: Authorities


class Kept(Generic[T]):
    """Something that was made from files. It is made again within a second when one of them has changed.

        key = Kept((path,), lambda: read_key(path), log.error)
        key.get()

    All files of certificates and secrets are read through this class. So none needs a restart.
    """

    def __init__(
        self,
        paths: tuple[str, ...],
        make: Callable[[], T],
        report: Callable[[KvError], None],
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        """Make it for the first time. Raises the errors of `make`, which are `StartupError`.

        If `make` fails later, the last good result stays, and `report` gets the error once. Each look tries again,
        because the cause may pass while the files stay the same: a shortage of descriptors, for example.
        """
        self._paths = paths
        self._make = make
        self._report = report
        self._monotonic = monotonic
        self._polled_at = monotonic()
        self._seen = self._identities()
        self._wrong: object = None
        self._reported: object = None
        self._made = make()

    def get(self, *, at_once: bool = False) -> T:
        """Return the newest result. With `at_once`, it also has a change of the last second."""
        now = self._monotonic()
        if at_once or now - self._polled_at >= POLL_S:
            self._polled_at = now
            seen = self._identities()
            if seen != self._seen:
                self._renew(seen)
        return self._made

    def _renew(self, seen: object) -> None:
        try:
            self._made = self._make()
        except StartupError as error:
            # Somebody may be replacing one file after the other. So they are only wrong if they stay like this.
            if seen != self._wrong:
                self._wrong = seen
            elif seen != self._reported:
                self._reported = seen
                self._report(error)
        else:
            self._seen, self._wrong, self._reported = seen, None, None

    def _identities(self) -> object:
        """Return something that changes whenever one of the files does."""
        return tuple(_identity(path) for path in self._paths)


def _identity(path: str) -> tuple[int, ...]:
    with suppress(OSError):
        found = os.stat(path)
        return found.st_ino, found.st_mtime_ns, found.st_ctime_ns, found.st_size, found.st_mode, found.st_uid
    return ()


# --- contexts ---------------------------------------------------------------------------------------------------------


def client_context(files: CertificateFiles) -> ssl.SSLContext:
    """Return the context of a client, which checks that a node's certificate has the name that was dialled.

    Raises `StartupError`: `certificate_unusable`, `key_mismatch` or `file_not_private`.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    _load(context, files)
    return context


def server_context(files: CertificateFiles) -> ssl.SSLContext:
    """Return the context of a server for everybody, such as browsers. It asks for no certificate, and allows TLS 1.2.

    Raises the errors of `client_context`.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION  # by renegotiating, a client could keep the server busy
    _load_own(context, files)
    return context


def node_contexts(files: CertificateFiles, name: str) -> NodeContexts:
    """Return the contexts of the node `name`.

    Raises the errors of `client_context`, and `StartupError` with the codes `certificate_untrusted` if the other nodes
    would refuse the certificate, and `certificate_mismatch` if it is that of another node. A certificate that has
    expired, or is not valid yet, does not raise an error, because the clock may be wrong.
    """
    accepting = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    accepting.verify_mode = ssl.CERT_OPTIONAL
    accepting.num_tickets = 0  # nobody resumes a connection, so they would only be work
    dialling = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    dialling.check_hostname = False
    for context in (accepting, dialling):
        _load(context, files)
    own = _try_out(accepting, dialling, files)
    if name not in own.node_names:
        raise StartupError(
            f"{files.certificate} is a certificate for {', '.join(sorted(own.node_names)) or 'a client'}, not for "
            f"{name}: make one with `kvstore certs node {name}`",
            code="certificate_mismatch",
        )
    authorities = read_authorities(files.ca)
    return NodeContexts(accepting, dialling, own.from_s, own.ends_s(authorities), authorities)


def time_of(certificate: Mapping[str, Any], field: str) -> float:
    """Return `notBefore` or `notAfter` in seconds since 1970. Raises ValueError if the certificate is damaged there."""
    return ssl.cert_time_to_seconds(str(certificate[field]))


def _load(context: ssl.SSLContext, files: CertificateFiles) -> None:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    _load_authorities(context, files.ca)
    cas = context.get_ca_certs()
    if {ca["issuer"] for ca in cas} - {ca["subject"] for ca in cas}:
        # An issuing CA without its root is a trust anchor itself, and other CAs under that root are not trusted. If the
        # file has the roots, OpenSSL must go on to them, because they may have constraints.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if files.certificate:
        _load_own(context, files)


def _load_own(context: ssl.SSLContext, files: CertificateFiles) -> None:
    _check_readable(files.certificate)
    _check_readable(files.key)
    check_private(files.key)
    try:
        context.load_cert_chain(files.certificate, files.key, password="")  # otherwise OpenSSL asks on the terminal
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise StartupError(
                f"{files.key} is not the key of {files.certificate}: put both files there again, from one place",
                code="key_mismatch",
            ) from None
        if error.reason is not None and error.reason.endswith(("_TOO_SMALL", "_TOO_WEAK")):
            raise StartupError(
                f"{files.certificate} is not safe ({error.reason.replace('_', ' ').lower()}): make a new one, with a "
                "key for ECDSA, or one for RSA with at least 2,048 bits",
                code="certificate_unusable",
            ) from None
        _load_authorities(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), files.certificate)  # raises if that file is wrong
        raise StartupError(
            f"{files.key} holds no private key, or one with a password: give a PEM file without a password",
            code="certificate_unusable",
        ) from None


def read_authorities(path: str) -> Authorities:
    """Return the CAs in a file. Raises `StartupError(certificate_unusable)`."""
    try:
        with open(path, "rb") as file:
            return authorities_in(file.read())
    except (OSError, ValueError) as error:
        raise StartupError(f"{path} cannot be used ({error}): copy it again", code="certificate_unusable") from None


def _load_authorities(context: ssl.SSLContext, path: str) -> None:
    _check_readable(path)
    try:
        context.load_verify_locations(path)
    except ssl.SSLError:
        raise StartupError(
            f"{path} holds no certificate: give a PEM file, which has a line -----BEGIN CERTIFICATE-----",
            code="certificate_unusable",
        ) from None


def _check_readable(path: str) -> None:
    try:
        with open(path, "rb"):
            return
    except OSError as error:
        raise StartupError(
            f"{path} cannot be read ({error.strerror}): `kvstore certs` makes certificates, and says where they belong",
            code="certificate_unusable",
        ) from None


def _try_out(accepting: ssl.SSLContext, dialling: ssl.SSLContext, files: CertificateFiles) -> Certificate:
    """Shake hands with ourselves, as two nodes would. Returns the own certificate.

    So a certificate that the other nodes would refuse is found before it is used.
    """
    try:
        own = shown_by(_shake_hands(accepting, dialling)[1])
    except ssl.SSLCertVerificationError as error:
        raise StartupError(
            f"other nodes would refuse {files.certificate} ({error.verify_message}): its chain must lead to a CA in "
            f"{files.ca}, with the CAs in between after it in its own file, and its extended key usage must allow "
            "serverAuth and clientAuth",
            code="certificate_untrusted",
        ) from None
    except (ssl.SSLError, ValueError) as error:
        why = error.reason if isinstance(error, ssl.SSLError) else error
        raise StartupError(
            f"{files.certificate} or {files.ca} is damaged ({why}): copy both files again",
            code="certificate_unusable",
        ) from None
    assert own, "the dialler has shown the certificate"
    return own


def has_host(contexts: NodeContexts, files: CertificateFiles, host: str) -> bool:
    """Return whether clients that dial this host accept the certificate of this node."""
    try:
        _shake_hands(contexts.accepting, client_context(files), host)
    except ssl.SSLCertVerificationError:
        return False
    return True


def is_of_a_node(server: ssl.SSLContext) -> bool:
    """Return whether a server shows a certificate from `kvstore certs node`."""
    anybody = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anybody.check_hostname, anybody.verify_mode = False, ssl.CERT_NONE
    try:
        own = claimed_by(_shake_hands(server, anybody)[0])
    except (ssl.SSLError, ValueError):
        return False  # it is damaged, and its clients will say so
    return own.is_of_own_ca and own.purpose == "node"


def _shake_hands(
    accepting: ssl.SSLContext, dialling: ssl.SSLContext, host: str | None = None
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Let two contexts shake hands in memory, at any time. Returns the dialling side and the accepting side. Raises
    `ssl.SSLCertVerificationError`."""
    to_acceptor, to_dialler = ssl.MemoryBIO(), ssl.MemoryBIO()
    flags = accepting.verify_flags, dialling.verify_flags
    accepting.verify_flags |= _ANY_TIME
    dialling.verify_flags |= _ANY_TIME
    dialler = dialling.wrap_bio(to_dialler, to_acceptor, server_hostname=host)
    acceptor = accepting.wrap_bio(to_acceptor, to_dialler, server_side=True)
    accepting.verify_flags, dialling.verify_flags = flags
    for side in (dialler, acceptor, dialler, acceptor):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return dialler, acceptor
