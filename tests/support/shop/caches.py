"""Caches for work that a service does once at startup, but that the tests would repeat for every shop."""

from __future__ import annotations

from functools import cache
from types import CodeType
from typing import Any

import jinja2
import pytest
from aiohttp import web_app, web_urldispatcher

from services.shared.api import endpoints
from services.shared.http.bodies import BodyReader

_compile = jinja2.Environment.compile
_compiled_templates: dict[tuple[object, ...], CodeType] = {}
_with_signature = endpoints._with_signature
_inspected_endpoints: dict[endpoints.Handler, endpoints.Endpoint] = {}
_shared_body_reader = cache(BodyReader)
_requote_once = cache(web_urldispatcher._requote_path)


def cache_startup_work(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jinja2.Environment, "compile", _compile_once)
    monkeypatch.setattr(endpoints, "BodyReader", _shared_body_reader)
    monkeypatch.setattr(endpoints, "_with_signature", _inspect_once)
    monkeypatch.setattr(web_urldispatcher, "_requote_path", _requote_once)
    # This cache would keep hundreds of closed shops alive, for the garbage collector to traverse again and again.
    web_app._cached_build_middleware.cache_clear()


def _inspect_once(endpoint: endpoints.Endpoint) -> endpoints.Endpoint:
    if endpoint.handler not in _inspected_endpoints:
        _inspected_endpoints[endpoint.handler] = _with_signature(endpoint)
    return _inspected_endpoints[endpoint.handler]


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
