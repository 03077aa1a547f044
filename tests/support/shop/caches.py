"""Caches for work that a service does once at startup, but that the tests would repeat for every shop."""

from __future__ import annotations

import os
import ssl
from pathlib import Path
from types import CodeType
from typing import Any

import jinja2
import pytest

from services.shared import tls
from services.shared.tls import client_tls_context

_compile = jinja2.Environment.compile
_compiled_templates: dict[tuple[object, ...], CodeType] = {}
_tls_contexts: dict[bytes, ssl.SSLContext] = {}


def cache_startup_work(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jinja2.Environment, "compile", _compile_once)
    monkeypatch.setattr(tls, "client_tls_context", _shared_tls_context)


def _compile_once(
    environment: jinja2.Environment, source: Any, name: str | None = None, filename: str | None = None
) -> CodeType:
    """Share a built-in template's code between languages and overlays. Sandboxed code differs, so it is kept apart."""
    if filename is None:  # only built-in templates are loaded from files
        return _compile(environment, source, name)
    key = (type(environment), source, name, filename)
    if key not in _compiled_templates:
        _compiled_templates[key] = _compile(environment, source, name, filename)
    return _compiled_templates[key]


def _shared_tls_context() -> ssl.SSLContext:
    authorities = Path(os.environ["SSL_CERT_FILE"]).read_bytes()  # keyed by content, because pytest reuses paths
    if authorities not in _tls_contexts:
        _tls_contexts[authorities] = client_tls_context()
    return _tls_contexts[authorities]
