"""Tests for nginx's cache of images and stylesheets. The header `Clock` replaces the time in its keys."""

from __future__ import annotations

import asyncio
import gzip
import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from services.pages.serving import page_cache
from services.pages.serving.rendering import IMAGE_CACHE_CONTROL
from tests.repository.deployment import DEPLOY, ProxyHarness

PHOTO = "/pictures/0123456789abcdef/large"
STYLESHEET = "/style-0123456789ab.css"
VERSIONED_FILES = [f"{path}?v=0123456789abcdef" for path in ("/logo", "/logo/dark", "/banner")]
FLOOD_SIZE = 300  # more keys than fit in the smallest zone


class FileHarness(ProxyHarness):
    """nginx and a storefront that responds with the requested URL, using `status` and `headers`."""

    def __init__(self, directory: Path, stack: AsyncExitStack) -> None:
        super().__init__("nginx", directory, stack)
        self.status = 200
        self.headers = {"Cache-Control": IMAGE_CACHE_CONTROL, "Vary": "Accept-Encoding"}
        self.clock = "2027-01-01T12:00:00+00:00"

    async def _respond(self, request: web.BaseRequest) -> web.Response:
        self.requests.append(request)
        if request.headers["X-Forwarded-For"] != "127.0.0.1":
            await self.unblocked.wait()
        response = web.Response(status=self.status, text=request.raw_path, headers=self.headers)
        if request.path == STYLESHEET and "gzip" in request.headers["Accept-Encoding"]:
            response.body = gzip.compress(request.raw_path.encode())
            response.headers["Content-Encoding"] = "gzip"
        return response

    async def send(self, path: str, form: str | None = None, **headers: str) -> tuple[int, str, Any]:
        return await super().send(path, form, Clock=self.clock, **headers)

    async def start_throttled_request(self, path: str) -> None:
        count = len(self.requests)
        await self.stall(f"GET {path}", f"Clock: {self.clock}\r\nX-Real-IP: 192.0.2.1\r\n\r\n")
        await self.wait_for_requests(count + 1)

    async def is_hit(self, path: str, **headers: str) -> bool:
        count = len(self.requests)
        await self.send(path, **headers)
        return len(self.requests) == count


@pytest.fixture
async def files(tmp_path: Path) -> AsyncIterator[FileHarness]:
    changes = {
        r"\$time_(iso8601|local)": "$http_clock",
        r"(keys_zone=\w+):\w+": r"\1:32k",
        "server_tokens off": "set_real_ip_from 127.0.0.1",
    }
    async with AsyncExitStack() as stack:
        harness = FileHarness(tmp_path, stack)
        await harness.start(nginx=changes)
        yield harness


async def test_files_are_fetched_once_whatever_the_query_cookies_and_host(files: FileHarness) -> None:
    paths = [PHOTO, STYLESHEET, *VERSIONED_FILES]
    for path in paths:
        for number in range(3):
            url = f"{path}{'&' if '?' in path else '?'}v={number:016}&a={number}"
            status, text, headers = await files.send(url, Cookie=f"queue={number}", Host=f"{number}.example")
            assert (status, text, headers["Cache-Control"]) == (200, path, IMAGE_CACHE_CONTROL)
            assert "Strict-Transport-Security" in headers
    assert [request.raw_path for request in files.requests] == paths
    assert await files.is_hit(PHOTO, **{"Cache-Control": "no-cache", "Accept-Encoding": "made-up"})
    assert await files.is_hit(PHOTO.replace("/large", "//large"))
    assert not await files.is_hit("/logo?v=fedcba9876543210")


async def test_first_request_cannot_poison_the_entry(files: FileHarness) -> None:
    names = ("Cookie", "Authorization", "X-Forwarded-For", "X-Forwarded-Host", "Shop-Proxy", "If-Match", "Range")
    await files.send(f"{PHOTO}?poison", **dict.fromkeys(names, "poison"))
    assert "poison" not in str(files.requests[0].headers)
    assert (await files.send(PHOTO))[:2] == (200, PHOTO)

    await files.send(STYLESHEET, "a=1")
    assert not await files.is_hit(STYLESHEET, Range="bytes=0-1", **{"Accept-Encoding": "identity"})
    for accepted, encoding in {"gzip, br": "gzip", "identity": None, "gzip;q=0": None}.items():
        status, text, headers = await files.send(STYLESHEET, **{"Accept-Encoding": accepted})
        assert (status, text, headers.get("Content-Encoding")) == (200, STYLESHEET, encoding)

    await (await files.stall(f"HEAD {VERSIONED_FILES[0]}", f"Clock: {files.clock}\r\n\r\n")).readline()
    assert (await files.send(VERSIONED_FILES[0]))[:2] == (200, VERSIONED_FILES[0])


async def test_errors_and_private_responses_are_not_stored(files: FileHarness) -> None:
    public = files.headers
    responses = [
        *((status, public) for status in (404, 429, 503)),
        *((200, {"Cache-Control": value}) for value in ("private, max-age=60", "no-store", "no-cache")),
        (200, {}),
        (200, public | {"Set-Cookie": "shop=secret"}),
    ]
    for status, headers in responses:
        files.status = status
        files.headers = headers
        assert [await files.is_hit(PHOTO) for _ in range(3)] == [False] * 3, (status, headers)


async def test_similar_paths_are_not_cached(files: FileHarness) -> None:
    for path in (f"/account{STYLESHEET}", f"/staff{PHOTO}", f"{PHOTO}/a", f"{PHOTO}%0A", "/logout", "/static/pay.png"):
        assert [await files.is_hit(path) for _ in range(3)] == [False] * 3, path


@pytest.mark.integration
async def test_made_up_urls_evict_nothing(files: FileHarness) -> None:
    await files.send(PHOTO)
    for template, status in {"/products/a?{}": 200, STYLESHEET + "?{}": 200, "/pictures/{}/small": 404}.items():
        files.status = status
        for number in range(FLOOD_SIZE):
            assert (await files.send(template.format(number)))[0] == status
    files.status = 200
    files.headers = {"Cache-Control": "no-cache"}
    for number in range(FLOOD_SIZE):
        await files.send(f"/logo?v={number:016}")
    assert await files.is_hit(PHOTO)


@pytest.mark.integration
async def test_popular_photo_survives_a_crawl_that_fills_the_cache(files: FileHarness) -> None:
    await files.send(PHOTO)
    for number in range(FLOOD_SIZE):
        assert (await files.send(f"/pictures/{number}/small"))[0] == 200
        assert await files.is_hit(PHOTO)
    assert not await files.is_hit("/pictures/0/small")


@pytest.mark.integration
async def test_deleted_photo_disappears_even_while_a_throttled_client_refreshes_it(files: FileHarness) -> None:
    await files.send(PHOTO)
    files.status = 404
    files.clock = "2027-01-01T12:00:59+00:00"
    assert (await files.send(PHOTO))[0] == 200
    files.clock = "2027-01-01T12:01:00+00:00"
    await files.start_throttled_request(PHOTO)
    assert [status for status, _, _ in await asyncio.gather(files.send(PHOTO), files.send(PHOTO))] == [404, 404]


def test_both_caches_together_expire_within_five_minutes() -> None:
    [lifetime_s] = re.findall(r"proxy_cache_valid 200 (\d+)s;", (DEPLOY / "nginx/shop.conf").read_text())
    assert page_cache._FILE_TTL_S + int(lifetime_s) < 300


async def test_other_services_and_methods_do_not_share_the_entry(files: FileHarness) -> None:
    await files.send(PHOTO, Host="orders.shop.example")
    assert not await files.is_hit(PHOTO)
    await files.send(PHOTO, "a=1")
    # Without its length, the body would be read as the next request on the shared connection.
    assert (files.requests[-1].method, files.requests[-1].content_length) == ("POST", 3)


async def test_cached_file_keeps_security_headers_and_ignores_ranges(files: FileHarness) -> None:
    """Thousands of ranges in one request would cost nginx time and memory, for which no client is charged."""
    files.headers["X-Content-Type-Options"] = "nosniff"
    await files.send(PHOTO)
    status, text, headers = await files.send(PHOTO, Range="bytes=0-0,2-2")
    assert (status, text, headers["X-Content-Type-Options"], len(files.requests)) == (200, PHOTO, "nosniff", 1)
