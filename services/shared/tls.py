"""Certificate authorities for outgoing TLS connections: the system's, and those in `SSL_CERT_FILE`."""

from __future__ import annotations

import os
import ssl
from functools import lru_cache
from pathlib import Path


def client_tls_context() -> ssl.SSLContext:
    """Return a client TLS context that accepts intermediate CAs as trust anchors, as Python 3.13 does."""
    context = ssl.create_default_context()
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def aiohttp_ssl() -> ssl.SSLContext | bool:
    """Return a connector's `ssl` argument. Contexts are reused, because loading CAs blocks the process for 0.1 s."""
    if not (path := os.environ.get("SSL_CERT_FILE")):
        return True
    try:
        authorities = Path(path).read_bytes()
    except OSError:  # OpenSSL ignores such a file too
        authorities = b""
    return _context_for(authorities)


@lru_cache(1)
def _context_for(_authorities: bytes) -> ssl.SSLContext:
    return client_tls_context()
