"""TLS for a program's own server, such as an HTTP service beside the store."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable

from kvstore.protocol.errors import KvError
from kvstore.system.tls.certificates import Kept, certificate_files, is_of_a_node, server_context
from kvstore.system.tls.transport import Acceptor

_log = logging.getLogger("kvstore")


def accept_tls(
    make_protocol: Callable[[], asyncio.Protocol | asyncio.BufferedProtocol],
    *,
    certificate: str,
    key: str = "",
    plain_response: bytes | None = b"",
    handshakes_max: int = 1000,
) -> Callable[[], asyncio.Protocol]:
    """Return a protocol factory for `loop.create_server`, whose connections use TLS.

        accept = accept_tls(make_protocol, certificate="shop.pem")
        await loop.create_server(accept, "0.0.0.0", 443)

    Renewed files are taken up without a restart. `make_protocol()` is called when a handshake is complete.

    - `certificate`, `key`: PEM files. Without `key`, the key of `shop.pem` is in `shop.key`.
    - `plain_response`: sent to those who do not use TLS. If it is None, their connections are accepted as well.
    - `handshakes_max`: how many connections may be in their handshake. One more replaces the oldest.

    Raises `StartupError` with the code `certificate_unusable`, `key_mismatch` or `file_not_private` if something is
    wrong with a file.
    """
    files = certificate_files(certificate, certificate, key)
    assert files is not None, "there is a certificate"
    contexts: Kept[ssl.SSLContext] = Kept((files.certificate, files.key), lambda: server_context(files), _not_renewed)
    if is_of_a_node(contexts.get()):
        _log.warning(
            "%s is the certificate of a node, and whoever takes this server over gets its key: make one with `kvstore "
            "certs server`",
            files.certificate,
        )
    return Acceptor(
        contexts.get, files, make_protocol, _call_later, _refused, plain_response, lambda: handshakes_max
    ).accept


def _call_later(delay_s: float, callback: Callable[..., object], *args: object) -> asyncio.TimerHandle:
    return asyncio.get_running_loop().call_later(delay_s, callback, *args)


def _refused(peer: str, error: KvError) -> None:
    _log.info("no TLS with %s: %s", peer, error)


def _not_renewed(error: KvError) -> None:
    _log.error("%s. Until then, this server uses the old certificate", error)
