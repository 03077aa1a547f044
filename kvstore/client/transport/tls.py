"""TLS for client connections. `TcpConnector` uses it when a CA is configured."""

from __future__ import annotations

import asyncio
import logging
import os
import ssl
from collections.abc import Callable
from typing import NamedTuple

from kvstore.client.transport.url import Cluster
from kvstore.protocol.errors import KvError
from kvstore.system.dialling import Dialler
from kvstore.system.tls.certificates import (
    CertificateFiles,
    Reloader,
    certificate_files,
    client_context,
    read_authorities,
    read_expiry,
)
from kvstore.system.tls.transport import PeerCheck, TlsStream
from kvstore.system.tls.trust import Trust
from kvstore.system.tls.x509 import Authorities

_log = logging.getLogger("kvstore")


class _LoadedFiles(NamedTuple):
    context: ssl.SSLContext
    authorities: Authorities
    expires_at_s: int


class ClientTls:
    """A client's TLS configuration, which can be shared between event loops."""

    def __init__(self, files: CertificateFiles, server_name: str = "") -> None:
        """Load the certificates. `server_name` overrides the host name expected in the nodes' certificates.

        Raises `StartupError` with the code `certificate_unusable`, `key_mismatch` or `file_not_private`.
        """
        self._files = files
        self.certificate_path = files.certificate and os.path.realpath(files.certificate)
        self._server_name = server_name
        paths = tuple(filter(None, (files.ca, files.certificate, files.key)))
        self._loaded = Reloader(
            paths,
            lambda: _LoadedFiles(client_context(files), read_authorities(files.ca), read_expiry(files)),
            _log_reload_failure,
        )

    @property
    def expires_at_s(self) -> int:
        """When the certificate in use or one of its CAs expires, in Unix time."""
        return self._loaded.get().expires_at_s

    async def connect(
        self, dialler: Dialler, factory: Callable[[], asyncio.Protocol], host: str, port: int, timeout_s: float
    ) -> None:
        """Connect like `dialler.connect`, then complete the TLS handshake. Raises `KvError` if that fails."""
        loop = asyncio.get_running_loop()
        handshake: asyncio.Future[KvError | None] = loop.create_future()
        # Certificates contain neither IPv6 zone ids nor trailing dots.
        name = self._server_name or host.partition("%")[0].removesuffix(".")
        stream: TlsStream | None = None

        def on_handshake_done(error: KvError | None) -> None:
            if not handshake.done():
                handshake.set_result(error)

        def create_stream() -> TlsStream:
            nonlocal stream
            context = self._loaded.get().context
            check = PeerCheck(Trust(lambda: self._loaded.get().authorities), "node")
            stream = TlsStream(
                context, self._files, factory, on_handshake_done, loop.call_later, host=name, check=check
            )
            return stream

        try:
            await dialler.connect(create_stream, host, port, timeout_s)
            error = await handshake
        except asyncio.CancelledError:
            if stream is not None:
                stream.abort()
            raise
        if error is not None:
            raise error


def create_client_tls(cluster: Cluster) -> ClientTls | None:
    """Return a cluster's TLS configuration, or None if it has no CA. Raises `ValueError` or `StartupError`."""
    files = certificate_files(cluster.ca, cluster.certificate, cluster.key)
    if files is None:
        if cluster.server_name:
            raise ValueError("server_name requires TLS: also pass the CA that signed the nodes' certificates")
        return None
    return ClientTls(files, cluster.server_name)


def _log_reload_failure(error: KvError) -> None:
    _log.error("%s. Continuing with the old certificate", error)
