"""The CAs with which a service verifies the TLS certificates of other servers: those of the system, and those in
`SSL_CERT_FILE`."""

from __future__ import annotations

import os
import ssl


def trusting_context() -> ssl.SSLContext:
    """Return a TLS context for a client. Each CA is a trust anchor, also without its root, as in Python 3.13."""
    context = ssl.create_default_context()
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def for_aiohttp() -> ssl.SSLContext | bool:
    """Return `ssl=` for a connector. aiohttp has read the system's CAs already, which takes a tenth of a second."""
    return trusting_context() if os.environ.get("SSL_CERT_FILE") else True
