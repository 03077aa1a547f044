"""TLS for an application's own server, such as an HTTP service that runs alongside the store."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable
from typing import NamedTuple

from kvstore.protocol.errors import KvError, StartupError
from kvstore.system.tls.certificates import (
    CertificateFiles,
    Reloader,
    certificate_files,
    read_expiry,
    server_context,
    uses_node_certificate,
)
from kvstore.system.tls.transport import Acceptor

_log = logging.getLogger("kvstore")


class _LoadedFiles(NamedTuple):
    context: ssl.SSLContext
    expires_at_s: int


class TlsProtocolFactory:
    """The result of `accept_tls`."""

    def __init__(self, acceptor: Acceptor, loaded: Reloader[_LoadedFiles]) -> None:
        self._acceptor = acceptor
        self._loaded = loaded

    def __call__(self) -> asyncio.Protocol:
        return self._acceptor.accept()

    @property
    def expires_at_s(self) -> int:
        """When the certificate in use, or an issuer in the same file, expires, in Unix time."""
        return self._loaded.get().expires_at_s


def accept_tls(
    make_protocol: Callable[[], asyncio.Protocol | asyncio.BufferedProtocol],
    *,
    certificate: str,
    key: str = "",
    plain_response: bytes | None = b"",
    handshakes_max: int = 1000,
) -> TlsProtocolFactory:
    """Return a protocol factory for `loop.create_server` that wraps connections in TLS.

        accept = accept_tls(make_protocol, certificate="shop.pem")
        await loop.create_server(accept, "0.0.0.0", 443)

    Renewed files are reloaded without a restart. `make_protocol()` is called after each successful handshake.

    - `certificate`, `key`: PEM files. The key for `shop.pem` defaults to `shop.key`.
    - `plain_response`: sent to plaintext clients before disconnecting them. If it is None, they are accepted.
    - `handshakes_max`: the limit on concurrent handshakes. At the limit, a new connection evicts an old one.

    Raises `StartupError` with the code `certificate_unusable`, `key_mismatch` or `file_not_private` if a file cannot be
    used.
    """
    files = certificate_files(certificate, certificate, key)
    assert files is not None, "a certificate is required"
    loaded = Reloader((files.certificate, files.key), lambda: _load(files), _log_reload_failure)
    acceptor = Acceptor(
        lambda: loaded.get().context,
        files,
        make_protocol,
        _call_later,
        _log_handshake_failure,
        plain_response,
        lambda: handshakes_max,
    )
    return TlsProtocolFactory(acceptor, loaded)


def _load(files: CertificateFiles) -> _LoadedFiles:
    context = server_context(files)
    if uses_node_certificate(context):
        raise StartupError(
            f"{files.certificate} is a node certificate, so anyone who compromises this server would obtain the node's "
            "key: create a separate one with `kvstore certs server`",
            code="certificate_unusable",
        )
    return _LoadedFiles(context, read_expiry(files))


def _call_later(delay_s: float, callback: Callable[..., object], *args: object) -> asyncio.TimerHandle:
    return asyncio.get_running_loop().call_later(delay_s, callback, *args)


def _log_handshake_failure(peer: str, error: KvError) -> None:
    _log.info("TLS handshake with %s failed: %s", peer, error)


def _log_reload_failure(error: KvError) -> None:
    _log.error("%s. The old certificate remains in use", error)
