from __future__ import annotations

import ssl

import aiohttp
import pytest
from aiohttp import web

import kvstore
from services.shared.http.connections import BoundedRunner
from services.shared.serving.serve import CannotServe, ServeOptions, listening
from tests.support.fakes.pki import Pki

pytestmark = pytest.mark.integration


async def echo_scheme(request: web.Request) -> web.Response:
    return web.Response(text=request.scheme)


async def responses_by_scheme(pki: Pki, host: str) -> dict[str, tuple[int, str]]:
    app = web.Application()
    app.router.add_get("/", echo_scheme)
    runner = BoundedRunner(app)
    options = ServeOptions(endpoints=None, host=host, port=0, certificate=pki.files("proxy").certificate)
    options.check()
    responses = {}
    async with listening(runner, host, 0, serving=options), aiohttp.ClientSession() as session:
        port = runner.addresses[0][1]
        context = ssl.create_default_context(cafile=pki.files().ca)
        for name in ("https", "http"):
            async with session.get(f"{name}://127.0.0.1:{port}/", ssl=context) as response:
                responses[name] = response.status, await response.text()
    return responses


async def test_plain_http_is_served_only_on_loopback(pki: Pki) -> None:
    assert await responses_by_scheme(pki, "127.0.0.1") == {"https": (200, "https"), "http": (200, "http")}
    assert await responses_by_scheme(pki, "0.0.0.0") == {
        "https": (200, "https"),
        "http": (400, "this port speaks https\n"),
    }


async def test_missing_certificate_is_reported_at_startup(pki: Pki) -> None:
    options = ServeOptions(endpoints=None, host="127.0.0.1", port=0, certificate="missing.pem")
    with pytest.raises(kvstore.StartupError, match=r"missing\.pem"):
        async with listening(BoundedRunner(web.Application()), "127.0.0.1", 0, serving=options):
            pass


def test_public_address_requires_a_certificate() -> None:
    with pytest.raises(CannotServe, match="--certificate"):
        ServeOptions(endpoints=None, host="0.0.0.0", port=0).check()


def test_key_without_certificate_is_rejected() -> None:
    with pytest.raises(CannotServe, match="requires --certificate"):
        ServeOptions(endpoints=None, host="127.0.0.1", port=0, key="shop.key").check()
