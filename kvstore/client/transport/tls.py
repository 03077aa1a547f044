"""TLS for the connections of a client. `TcpConnector` uses it if the client knows a CA."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable

from kvstore.client.transport.url import Cluster
from kvstore.protocol.errors import KvError
from kvstore.system.dialling import Dialler
from kvstore.system.tls.certificates import (
    CertificateFiles,
    Reloader,
    certificate_files,
    client_context,
    read_authorities,
)
from kvstore.system.tls.transport import PeerCheck, TlsStream
from kvstore.system.tls.trust import Trust
from kvstore.system.tls.x509 import Authorities

_log = logging.getLogger("kvstore")


class ClientTls:
    """The certificates of a client. Any number of event loops can share them."""

    def __init__(self, files: CertificateFiles, server_name: str = "") -> None:
        """`server_name` is the name that the nodes' certificates must have, instead of the host that is dialled.

        Raises `StartupError`: `certificate_unusable`, `key_mismatch` or `file_not_private`.
        """
        self._files = files
        self._server_name = server_name
        paths = tuple(filter(None, (files.ca, files.certificate, files.key)))
        self._kept: Reloader[tuple[ssl.SSLContext, Authorities]] = Reloader(
            paths, lambda: (client_context(files), read_authorities(files.ca)), _not_renewed
        )

    async def connect(
        self, dialler: Dialler, factory: Callable[[], asyncio.Protocol], host: str, port: int, timeout_s: float
    ) -> None:
        """Do the same as `dialler.connect`, and wait for the end of the handshake. Also raises `KvError`."""
        loop = asyncio.get_running_loop()
        over: asyncio.Future[KvError | None] = loop.create_future()
        # A certificate has neither the zone of an IPv6 address nor the dot at the end of a name.
        name = self._server_name or host.partition("%")[0].removesuffix(".")
        stream: TlsStream

        def ended(error: KvError | None) -> None:
            if not over.done():
                over.set_result(error)

        def encrypted() -> TlsStream:
            nonlocal stream
            context, check = self._kept.get()[0], PeerCheck(Trust(lambda: self._kept.get()[1]), "node")
            stream = TlsStream(context, self._files, factory, ended, loop.call_later, host=name, check=check)
            return stream

        await dialler.connect(encrypted, host, port, timeout_s)
        try:
            error = await over
        except asyncio.CancelledError:
            stream.abort()
            raise
        if error is not None:
            raise error


def tls_of(cluster: Cluster) -> ClientTls | None:
    """Return the TLS for a cluster, or None if it has no CA. Raises `ValueError`, and the errors of `ClientTls`."""
    files = certificate_files(cluster.ca, cluster.certificate, cluster.key)
    if files is None:
        if cluster.server_name:
            raise ValueError("server_name is the name in a certificate: also give the CA that has signed it")
        return None
    return ClientTls(files, cluster.server_name)


def _not_renewed(error: KvError) -> None:
    _log.error("%s. Until then, this client uses the old certificate", error)
