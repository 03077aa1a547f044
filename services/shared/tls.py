"""Certificate authorities for outgoing TLS connections: the system's, and those in `SSL_CERT_FILE`."""

from __future__ import annotations

import os
import ssl


def client_tls_context() -> ssl.SSLContext:
    """Return a client TLS context that accepts intermediate CAs as trust anchors, as Python 3.13 does."""
    context = ssl.create_default_context()
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def aiohttp_ssl() -> ssl.SSLContext | bool:
    """Return a connector's `ssl` argument, reusing aiohttp's context if possible, because loading CAs takes 0.1 s."""
    return client_tls_context() if os.environ.get("SSL_CERT_FILE") else True
