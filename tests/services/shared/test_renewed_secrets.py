"""Changes to secret files take effect without a restart."""

from __future__ import annotations

import time
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer, make_mocked_request

from demo.sandbox.adapter import open_sandbox
from services.orders.providers.provider import Authorise, InvalidWebhook, Operation, ProviderUnknown, request_key
from services.pages.app import load_site
from services.pages.visitor.cookie import Cookies, Memory
from services.shared.events.signatures import encode_secret, sign
from services.shared.private_files import secret_file

OLD_SECRET, NEW_SECRET = "o" * 32, "n" * 32
KEY = request_key(1, 1, Operation.AUTHORISE)
NAMES = ("SANDBOX_PSP_API_KEY", "SANDBOX_PSP_WEBHOOK_SECRETS", "PAGES_SECRET")


@pytest.fixture(autouse=True)
def secret_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("kvstore.system.tls.certificates.POLL_INTERVAL_S", 0.0)
    secret_file(NAMES[0]).parent.mkdir(parents=True)
    for name in NAMES:
        monkeypatch.delenv(name, raising=False)
        write_secret(name, OLD_SECRET)


def write_secret(name: str, text: str) -> None:
    temporary = secret_file("draft")
    temporary.touch(0o600)
    temporary.write_text(text)
    temporary.rename(secret_file(name))


async def test_provider_reloads_api_key_and_webhook_secret() -> None:
    auth_headers: list[str] = []

    async def record_header(request: web.Request) -> web.Response:
        auth_headers.append(request.headers["Authorization"])
        return web.Response(status=503)

    app = web.Application()
    app.router.add_route("*", "/{any:.*}", record_header)
    body = b'{"id": "e", "type": "charge.captured", "key": "k", "charge": "c", "created_ms": 1}'
    async with TestServer(app) as server, aiohttp.ClientSession() as session:
        provider = open_sandbox(session, str(server.make_url("")))
        for name in NAMES:
            write_secret(name, NEW_SECRET)
        with pytest.raises(ProviderUnknown):
            await provider.authorise(Authorise(key=KEY, amount=1, currency="EUR", token="t", reference="r"))
        assert auth_headers == [f"Bearer {NEW_SECRET}"]
        now_s = time.time()
        await provider.verify(sign([encode_secret(NEW_SECRET.encode())], "e", body, now_s), body, now_s)
        with pytest.raises(InvalidWebhook):
            await provider.verify(sign([encode_secret(OLD_SECRET.encode())], "e", body, now_s), body, now_s)


def test_cookie_secret_can_be_rotated_without_ending_sessions() -> None:
    cookies = Cookies(load_site("http://u", "http://o", "", "", "").secret)
    response = web.Response()
    cookies.write(response, Memory(), is_secure=False)
    request = make_mocked_request("GET", "/", {"Cookie": f"shop={response.cookies['shop'].value}"})
    # An invalid file leaves the last valid secrets in use.
    for text in (f"{NEW_SECRET}\n{OLD_SECRET}", "too short", ""):
        write_secret("PAGES_SECRET", text)
        assert cookies.read(request, is_secure=False) is not None
    secret_file("PAGES_SECRET").unlink()
    assert cookies.read(request, is_secure=False) is not None
    assert not secret_file("PAGES_SECRET").exists()
    write_secret("PAGES_SECRET", NEW_SECRET)
    assert cookies.read(request, is_secure=False) is None
