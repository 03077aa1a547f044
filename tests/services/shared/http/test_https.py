"""A service with a certificate serves HTTPS, and also plain HTTP when bound to loopback."""

from __future__ import annotations

import ssl

import aiohttp
import pytest
from aiohttp import web

import kvstore
from services.shared.http.connections import BoundedRunner
from services.shared.serving.serve import CannotServe, Serving, listening
from tests.support.fakes.pki import Pki


async def scheme(request: web.Request) -> web.Response:
    return web.Response(text=request.scheme)


async def answers(pki: Pki, host: str) -> dict[str, tuple[int, str]]:
    """Bind a service to `host`, and return its status and body over HTTPS and HTTP."""
    app = web.Application()
    app.router.add_get("/", scheme)
    runner = BoundedRunner(app)
    serving = Serving(endpoints=None, host=host, port=0, certificate=pki.files("proxy").certificate)
    serving.check()
    found = {}
    async with listening(runner, host, 0, serving=serving), aiohttp.ClientSession() as session:
        port = runner.addresses[0][1]
        trusted = ssl.create_default_context(cafile=pki.files().ca)
        for name in ("https", "http"):
            async with session.get(f"{name}://127.0.0.1:{port}/", ssl=trusted) as response:
                found[name] = response.status, await response.text()
    return found


async def test_https_everywhere_and_http_only_on_loopback(pki: Pki) -> None:
    assert await answers(pki, "127.0.0.1") == {"https": (200, "https"), "http": (200, "http")}
    assert await answers(pki, "0.0.0.0") == {"https": (200, "https"), "http": (400, "this port speaks https\n")}


async def test_a_wrong_file_is_named_at_the_start(pki: Pki) -> None:
    serving = Serving(endpoints=None, host="127.0.0.1", port=0, certificate="missing.pem")
    with pytest.raises(kvstore.StartupError, match=r"missing\.pem"):
        async with listening(BoundedRunner(web.Application()), "127.0.0.1", 0, serving=serving):
            pass


def test_without_a_certificate_only_this_machine_is_served() -> None:
    with pytest.raises(CannotServe, match="--certificate"):
        Serving(endpoints=None, host="0.0.0.0", port=0).check()


def test_a_key_without_its_certificate_is_refused() -> None:
    with pytest.raises(CannotServe, match="requires --certificate"):
        Serving(endpoints=None, host="127.0.0.1", port=0, key="shop.key").check()
