"""Tests for the shipped Caddy and nginx configurations, in front of a fake storefront.

The tests adapt addresses and paths, disable TLS, and reduce delays and limits.
"""

from __future__ import annotations

import asyncio
import re
import sys
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing
from pathlib import Path

import aiohttp
import pytest

from bench.common import proxy
from bench.rig.patience import PATIENCE_S
from services.contracts.catalogue.imports import FILE_BYTES_MAX
from services.orders.catalogue.inputs import ProductInput
from services.pages.visitor.cookie import HEADER_BYTES_MAX
from services.shared.auth.tokens import TOKEN_TTL_S
from services.shared.queue.messages import REPORTS_PATH
from tests.repository.deployment import DEPLOY, POOL_SIZE, QUEUE_FILES, ProxyHarness

BUSY_PAGE = (DEPLOY / "nginx/busy.html").read_text()
only_caddy = pytest.mark.parametrize("harness", ["caddy"], indirect=True)
only_nginx = pytest.mark.parametrize("harness", ["nginx"], indirect=True)


@pytest.fixture(params=["caddy", "nginx"])
async def harness(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[ProxyHarness]:
    async with AsyncExitStack() as stack:
        yield ProxyHarness(request.param, tmp_path, stack)


async def assert_busy(harness: ProxyHarness, path: str, form: str | None) -> None:
    status, text, headers = await harness.send(path, form)
    assert (status, text, headers["Content-Type"][:9]) == (503, BUSY_PAGE, "text/html")
    assert (headers["Shop-Queue"], headers["Retry-After"]) == ("waiting", "5")
    assert headers["Cache-Control"] == "no-store, no-transform"
    assert headers.get("Refresh") == (None if form else "5")


async def test_header_limit_just_fits_the_largest_cart(harness: ProxyHarness) -> None:
    await harness.start()
    assert (await harness.send("/cart", Cookie="x" * (HEADER_BYTES_MAX - len("Cookie: \r\n"))))[0] == 200
    assert (await harness.send("/cart", Cookie="x" * 40_000))[0] in (400, 431)


@only_caddy
@pytest.mark.parametrize(("trusted", "forwarded"), [("", "127.0.0.1"), ("::1/128 127.0.0.0/8", "192.0.2.1, 127.0.0.1")])
async def test_only_trusted_proxies_can_name_the_client(harness: ProxyHarness, trusted: str, forwarded: str) -> None:
    await harness.start(caddy={r"{\$SHOP_TRUSTED_PROXIES}": trusted})
    await harness.send("/", **{"X-Forwarded-For": "192.0.2.1"})
    assert harness.requests[0].headers["X-Forwarded-For"] == forwarded


async def test_other_names_redirect_to_the_shop(harness: ProxyHarness) -> None:
    shop_url = f"http://127.0.0.1:{harness.port}"
    await harness.start(
        caddy={
            r"{\$SHOP_REDIRECT_HOSTS}": "www.shop.example",
            r"example {": f"example:{harness.port} {{",
            "admin off": f"admin off\nhttp_port {harness.port}",
        },
        nginx={r"# (?=if \(\$host)": "", "https://shop.example": shop_url},
    )
    for path in ("/", "/products/a%2Fb?c=%26", "/api/orders/v1/products", "//evil.example"):
        headers = {"Host": "www.shop.example"}
        async with aiohttp.request("GET", shop_url + path, headers=headers, allow_redirects=False) as response:
            assert (response.status, response.headers["Location"]) == (308, shop_url + path)
    reader, writer = await asyncio.open_connection("127.0.0.1", harness.port)
    with closing(writer):
        writer.write(b"GET x:.evil.example HTTP/1.0\r\nHost: www.shop.example\r\n\r\n")
        assert b"308" not in await reader.readline()
    assert (await harness.send("/"))[0] == 200


async def test_queue_reports_are_internal(harness: ProxyHarness) -> None:
    await harness.start()
    prefix = "/api/orders" if harness.name == "caddy" else ""
    for path in (REPORTS_PATH, f"/{REPORTS_PATH}?x"):
        assert (await harness.send(prefix + path, "{}"))[0] == 404


async def test_forms_survive_a_restart_but_are_never_sent_twice(harness: ProxyHarness) -> None:
    await harness.start_proxy(nginx={"delay 3s": "delay 500ms"})
    forms = [
        (path, f"{number}{{env.HOME}}" * 2000) for number, path in enumerate(["/checkout", "/products/a"] * POOL_SIZE)
    ]
    tasks = []
    for path, form in forms:
        tasks.append(asyncio.create_task(harness.send(path, form)))
        assert not (await asyncio.wait(tasks, timeout=0.05))[0]
    await harness.start_pages()
    assert [(await task)[:2] for task in tasks] == [(200, form) for _, form in forms]

    for path in ("/checkout", "/products/a"):
        assert (await harness.send(f"{path}?crash=1&token=SECRET", "a=1", Referer="/?token=SECRET"))[0] == 502
    assert len(harness.requests) == len(forms) + 2
    logs = "".join(path.read_text() for path in harness.directory.glob("*.log"))
    assert re.search(r'"status":502|"502"', logs)
    assert "SECRET" not in logs


async def test_busy_page_appears_while_the_storefront_is_down(harness: ProxyHarness) -> None:
    await harness.start_proxy(caddy={"duration 10s": "duration 1ms"}, nginx={"delay 3s": "delay 1ms"})
    paths = ["/products/a", "/checkout", "/queue/add?sku=a", "/queue/wait.de.html"]
    await asyncio.gather(*(assert_busy(harness, path, form) for path in paths for form in (None, "a=1")))


async def test_full_pool_delays_only_newcomers(harness: ProxyHarness) -> None:
    await harness.start(nginx={"delay 3s": "delay 500ms"})
    paths = ["/", "/products", "/products/a", "/pages/a"]
    crowd = [asyncio.create_task(harness.send(f"{path}?block=1", Cookie="shop=1; noqueue=1")) for path in paths]
    await harness.wait_for_requests(POOL_SIZE)
    for cookie in ("queue=1", "a=1; queue=1"):
        assert (await harness.send("/products/a", Cookie=cookie))[0] == 200
    for path in ("/cart", "/checkout", "/orders/1", "/staff", "/readyz", "/uptime", "/queue/add"):
        assert (await harness.send(path, **{"Shop-Proxy": "pool"}))[0] == 200
    assert [request.headers.get("Shop-Proxy") for request in harness.requests] == ["pool"] * POOL_SIZE + [None] * 9
    harness.unblocked.set()
    assert [(await task)[0] for task in crowd] == [200] * len(paths)


async def test_slow_clients_stay_out_of_the_pool(harness: ProxyHarness) -> None:
    await harness.start(caddy={"grace_period 3s": "grace_period 1ms"})
    for count in range(1, POOL_SIZE + 1):
        await harness.stall("GET /?size=12000000")
        await harness.wait_for_requests(count)
    for _ in range(POOL_SIZE):
        await harness.stall("GET /", "Transfer-Encoding: chunked\r\n\r\n1")
    for framing in ["Content-Length: 9", "Content-Length: 100000", "Transfer-Encoding: chunked"] * POOL_SIZE:
        await harness.stall("POST /products/a", f"{framing}\r\n\r\n1")
    async with asyncio.timeout(10):
        assert [(await harness.send("/"))[0] for _ in range(3)] == [200] * 3


@only_caddy
async def test_queue_files_are_served_from_disk_if_present(harness: ProxyHarness) -> None:
    await harness.start()
    for path, cache_control in QUEUE_FILES.items():
        _, text, headers = await harness.send(path)
        assert (text, headers.getall("Cache-Control")) == ("storefront", ["public, max-age=60"])
        period = int(time.time()) // 100
        for file in (harness.directory / f"{period}{path}", harness.directory / f"{period + 1}{path}"):
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text("file")
        _, text, headers = await harness.send(f"{path}?a=1", Cookie="queue=1", **{"If-None-Match": "*"})
        assert (text, headers["Cache-Control"]) == ("file", cache_control)
        assert headers["X-Content-Type-Options"] == "nosniff"
        assert not {"Etag", "Last-Modified", "Vary"} & set(headers)
        if path != "/queue/now.json":
            assert "worker-src 'self'" in headers["Content-Security-Policy"]
            assert headers["Referrer-Policy"] == "same-origin"


@only_nginx
async def test_queue_files_are_cached_whatever_the_query_and_cookies(harness: ProxyHarness) -> None:
    await harness.start()
    for path in QUEUE_FILES:
        for number in range(3):
            assert (await harness.send(f"{path}?a={number}", Cookie=f"queue={number}"))[:2] == (200, "storefront")
    assert [request.raw_path for request in harness.requests] == list(QUEUE_FILES)


@only_nginx
async def test_address_over_connection_limit_gets_busy_page(harness: ProxyHarness) -> None:
    await harness.start(nginx={"browsing_clients 64": "browsing_clients 1"})
    await harness.stall("GET /?block=1")
    await harness.wait_for_requests(1)
    assert ((await harness.send("/products/a", "a=1"))[0], len(harness.requests)) == (503, 1)


@only_nginx
async def test_only_public_pages_are_cached_and_only_for_anonymous_visitors(harness: ProxyHarness) -> None:
    async def count_misses(path: str, **headers: str) -> int:
        harness.requests.clear()
        assert [(await harness.send(path, **headers))[0] for _ in range(4)] == [200] * 4
        return len(harness.requests)

    await harness.start()
    public = "?Cache-Control=public, max-age=0, s-maxage=5, no-transform&Vary=Accept-Language"
    assert await count_misses(f"/products/a{public}") == 2
    assert await count_misses(f"/products/a{public}", **{"Accept-Language": "de"}) in (1, 2)
    assert await count_misses(f"/products/a{public}", Cookie="shop-cart-0=a:1") == 4
    assert await count_misses(f"/products/a{public}", Authorization="Bearer a") == 4
    assert await count_misses("/products/a?Cache-Control=max-age=5") == 4
    assert await count_misses(f"/orders/1{public}") == 4


def test_http2_is_off_because_its_streams_would_evade_the_connection_limit() -> None:
    assert re.findall("protocols (.*)", proxy.CADDYFILE.read_text()) == ["h1"]
    assert "http2" not in (DEPLOY / "nginx/shop.conf").read_text()


@only_caddy
async def test_deadline_ends_unsent_bodies_but_not_slow_responses(harness: ProxyHarness) -> None:
    await harness.start(caddy={"read_body 150s": "read_body 300ms"})
    slow_response = asyncio.create_task(harness.send("/orders/1?block=1&size=1"))
    await harness.wait_for_requests(1)
    reader = await harness.stall("POST /checkout", "Content-Length: 9\r\n\r\n")
    assert b"Connection: close" in await asyncio.wait_for(reader.read(), PATIENCE_S)
    harness.unblocked.set()
    assert (await slow_response)[:2] == (200, "\0")


async def announce_body(harness: ProxyHarness, path: str, size: int | None, source: str = "127.0.0.1") -> int:
    """Return the status of a request whose body is never sent: 100 if the proxy waits for it."""
    framing = "Transfer-Encoding: chunked" if size is None else f"Content-Length: {size}"
    reader = await harness.stall(f"POST {path}", f"{framing}\r\nExpect: 100-continue\r\n\r\n", source)
    return int((await reader.readline()).split()[1])


@only_nginx
async def test_large_bodies_are_accepted_only_on_upload_paths(harness: ProxyHarness) -> None:
    await harness.start(nginx={"uploading_clients 4": "uploading_clients 16"})
    for path in ("/", "/checkout", "/queue/now.json", "/v1/orders", "/staff/../cart"):
        assert await announce_body(harness, path, ProductInput.bytes_max) == 100
        assert await announce_body(harness, path, ProductInput.bytes_max + 1) == 413
    source = "".join(path.read_text() for path in DEPLOY.parent.glob("services/[ou]*/api/*.py"))
    api_paths = re.findall(r'"(/v1/[^"]+)",[^@]*upload=Upload', source)
    assert api_paths
    for path in ("/staff/import", *api_paths):
        assert await announce_body(harness, path, FILE_BYTES_MAX) == 100, path


@only_nginx
@pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses")
async def test_stalled_uploads_are_limited_per_address_and_in_total(harness: ProxyHarness) -> None:
    await harness.start()
    for source in ("127.0.0.2", "127.0.0.3", "127.0.0.4", "127.0.0.5"):
        assert (await harness.send("/staff/import", "x" * 10**6))[:2] == (200, "x" * 10**6)
        statuses = [await announce_body(harness, "/staff/import", size, source) for size in [10**7, None] * 3]
        assert statuses == [100] * 4 + [503] * 2
    assert await announce_body(harness, "/staff/import", 10**7) == 503
    assert (await harness.send("/staff/orders", "a=1"))[0] == 200


@only_nginx
async def test_upload_survives_a_restart(harness: ProxyHarness) -> None:
    await harness.start_proxy(nginx={"delay 3s": "delay 500ms"})
    file = "x" * 2**21
    upload = asyncio.create_task(harness.send("/staff/import", file))
    assert not (await asyncio.wait([upload], timeout=0.1))[0]
    await harness.start_pages()
    assert (await upload)[:2] == (200, file)


@only_nginx
async def test_requests_per_address_are_limited_on_every_path(harness: ProxyHarness) -> None:
    await harness.start(nginx={" clients 256": " clients 1"})
    assert await announce_body(harness, "/checkout", 9) == 100
    for path in ("/cart", "/staff/import", "/v1/orders", "/queue/now.json"):
        await assert_busy(harness, path, None)


@only_nginx
async def test_ipv6_clients_are_limited_by_household(harness: ProxyHarness) -> None:
    await harness.start(nginx={" clients 256;": " clients 1;", "server_tokens off": "set_real_ip_from 127.0.0.1"})
    await harness.stall("GET /cart?block=1", "X-Real-IP: 2001:db8:a::1\r\n\r\n")
    await harness.wait_for_requests(1)
    for address, status in {"2001:db8:a:ff::1": 503, "2001:db8:a:100::1": 200, "192.0.2.1": 200}.items():
        assert (await harness.send("/cart", **{"X-Real-IP": address}))[0] == status, address


def test_compose_has_the_same_pool_and_cache() -> None:
    def settings(directory: str) -> list[str]:
        return re.sub(r"#.*|[\d.]+:|/\S+", "", (DEPLOY / directory / "services.conf").read_text()).split()

    assert settings("container") == settings("nginx")


def test_nginx_waits_for_a_staff_page_as_long_as_its_token_is_valid() -> None:
    location = (DEPLOY / "nginx/shop.conf").read_text().partition("location ~ ^/(?:staff/")[2].partition("}")[0]
    assert f"proxy_read_timeout {TOKEN_TTL_S}s;" in location
