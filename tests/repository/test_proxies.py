"""Tests for the shipped Caddy and nginx configurations, in front of a fake storefront.

A lane is a class of requests with its own limit on connections to the storefront. The tests adapt addresses and paths,
disable TLS, and reduce delays and limits.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from bench.common import proxy
from services.pages.visitor.cookie import HEADER_BYTES_MAX
from tests.repository.test_deploy import DEPLOY, require_program
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import free_ports, until
from tests.support.rig.process import Process

LANE_SIZE = 2
HOLD_DURATION_S = 0.3
BUSY_PAGE = (DEPLOY / "nginx/busy.html").read_text()
only_nginx = pytest.mark.parametrize("harness", ["nginx"], indirect=True)


class ProxyHarness:
    """A proxy and a fake storefront that echoes the request body.

    The query parameters `block`, `crash` and `size` control the response. All parameters are echoed as headers.
    """

    def __init__(self, name: str, directory: Path, stack: AsyncExitStack) -> None:
        self.name, self.directory, self._stack = name, directory, stack
        self.port, self._pages_port = free_ports(2)
        self.requests: list[web.BaseRequest] = []
        self.unblocked = asyncio.Event()

    async def start_proxy(self, **changes: dict[str, str]) -> None:
        """Start the proxy. `changes` maps a proxy name to regex substitutions for its config."""
        config, program = self.directory / "config", require_program(self.name, self.name)
        if self.name == "caddy":
            text = proxy.adapt_caddyfile(proxy.CADDYFILE.read_text(), {"pages": self._pages_port})
            patterns = {"lane 128": f"lane {LANE_SIZE}", "interval [12]s": "interval 50ms"}
            command = [program, "run", f"--config={config}", "--adapter=caddyfile"]
        else:
            text = "".join((DEPLOY / name).read_text() for name in ("nginx/services.conf", "nginx/shop.conf"))
            text = re.sub("include .*", lambda _: text, (DEPLOY / "container/nginx.conf").read_text())
            patterns = {
                "/tmp|/var/l../nginx": str(self.directory),
                "/etc/nginx/conf.d": str(DEPLOY / "nginx"),
                r"(listen \[|ssl_cert|worker_rlimit|worker_proc).*": "",
                "listen 80": f"listen 127.0.0.1:{free_ports(1)[0]}",
                "listen 443 ssl http2": f"listen 127.0.0.1:{self.port}",
                ":8000": f":{self._pages_port}",
                "max_conns=128": f"max_conns={LANE_SIZE}",
            }
            command = [program, "-c", str(config), "-e", "stderr", "-g", "daemon off; master_process off;"]
        for pattern, replacement in (patterns | changes.get(self.name, {})).items():
            text, count = re.subn(pattern, replacement, text)
            assert count, pattern
        config.write_text(text)
        variables = {"SHOP_URL": f"http://127.0.0.1:{self.port}", "HOME": str(self.directory)}
        self.process = self._stack.enter_context(Process(self.directory / "proxy.log", command, environment=variables))
        await asyncio.to_thread(self.process.wait_for_port, self.port)

    async def start_pages(self) -> None:
        runner = web.ServerRunner(web.Server(self._respond, max_field_size=2**20), shutdown_timeout=0.01)
        await runner.setup()
        self._stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", self._pages_port).start()

    async def start(self, **changes: dict[str, str]) -> None:
        await self.start_pages()
        await self.start_proxy(**changes)

    async def _respond(self, request: web.BaseRequest) -> web.Response:
        if request.raw_path != "/livez?quiet":
            self.requests.append(request)
        body = await request.read() if request.method == "POST" else b""
        if "block" in request.query:
            await self.unblocked.wait()
        if "crash" in request.query and request.transport:
            request.transport.abort()
        if "size" in request.query:
            body = bytes(int(request.query["size"]))
        return web.Response(body=body, headers=request.query, content_type="text/html")

    async def send(self, path: str, form: str | None = None, **headers: str) -> tuple[int, str, Any]:
        url = f"http://127.0.0.1:{self.port}{path}"
        async with aiohttp.request("POST" if form else "GET", url, data=form, headers=headers) as response:
            return response.status, await response.text(), response.headers

    async def stall(self, line: str, rest: str = "\r\n") -> None:
        """Start a request, and never read its response."""
        _, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self._stack.callback(writer.close)  # also keeps the reader alive, without which asyncio would discard the data
        writer.write(f"{line} HTTP/1.1\r\nHost: 127.0.0.1\r\n{rest}".encode())

    async def wait_for_requests(self, count: int) -> None:
        async def have_arrived() -> bool:
            return len(self.requests) >= count

        await until(have_arrived, PATIENCE_S, f"{count} requests to reach the storefront")


@pytest.fixture(params=["caddy", "nginx"])
async def harness(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[ProxyHarness]:
    async with AsyncExitStack() as stack:
        yield ProxyHarness(request.param, tmp_path, stack)


async def assert_busy(harness: ProxyHarness, path: str, after_s: float, form: str | None) -> None:
    started_at = time.monotonic()
    status, text, headers = await harness.send(path, form)
    assert (status, text, headers["Content-Type"][:9]) == (503, BUSY_PAGE, "text/html")
    assert (headers["Shop-Queue"], headers["Retry-After"], headers["Cache-Control"]) == ("waiting", "5", "no-store")
    assert headers.get("Refresh") == (None if form else "5")
    assert time.monotonic() - started_at > after_s * 0.9


async def test_header_limit_just_fits_the_largest_cart(harness: ProxyHarness) -> None:
    await harness.start()
    assert (await harness.send("/cart", Cookie="x" * (HEADER_BYTES_MAX - len("Cookie: \r\n"))))[0] == 200
    assert (await harness.send("/cart", Cookie="x" * 40_000))[0] in (400, 431)


async def test_forms_survive_a_restart_but_are_never_sent_twice(harness: ProxyHarness) -> None:
    await harness.start_proxy(nginx={"delay 3s": "delay 500ms"})
    forms = [
        (path, f"{number}{{env.HOME}}" * 2000) for number, path in enumerate(["/checkout", "/products/a"] * LANE_SIZE)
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


async def test_new_visitor_limit_does_not_block_other_requests(harness: ProxyHarness) -> None:
    caddy = {f"lane {LANE_SIZE} 2s": f"lane {LANE_SIZE} 400ms", "duration 10s": "duration 300ms"}
    await harness.start(caddy=caddy, nginx={"delay 3s": "delay 100ms"})
    crowd = [asyncio.create_task(harness.send("/?block=1")) for _ in range(LANE_SIZE + 1)]
    await harness.wait_for_requests(LANE_SIZE)
    if harness.name == "caddy":
        await asyncio.to_thread(harness.process.wait_for_log, "HTTP request failed")
    await asyncio.gather(*(assert_busy(harness, "/products/a", 0.3, form) for form in (None, "a=1")))
    assert len(harness.requests) == LANE_SIZE
    for cookie in ("queue=1", "a=1; __Host-shop=1"):
        assert (await harness.send("/products/a", Cookie=cookie))[0] == 200
    for path in ("/cart", "/checkout", "/orders/1", "/staff", "/readyz"):
        assert (await harness.send(path))[0] == 200
    harness.unblocked.set()
    await asyncio.gather(*crowd)


async def test_held_requests_and_slow_clients_occupy_no_lane(harness: ProxyHarness) -> None:
    await harness.start(caddy={"grace_period 3s": "grace_period 1ms"})
    for count, query in enumerate(["size=0&X-Accel-Redirect=@hold30", "size=12000000"] * LANE_SIZE, 1):
        await harness.stall(f"GET /?{query}")
        await harness.wait_for_requests(count)
    for _ in range(LANE_SIZE):
        await harness.stall("GET /", "Transfer-Encoding: chunked\r\n\r\n1")
    for framing in ["Content-Length: 9", "Content-Length: 100000", "Transfer-Encoding: chunked"] * LANE_SIZE:
        await harness.stall("POST /products/a", f"{framing}\r\n\r\n1")
    async with asyncio.timeout(10):
        assert [(await harness.send("/"))[0] for _ in range(3)] == [200] * 3


async def test_proxy_holds_request_when_storefront_asks(harness: ProxyHarness) -> None:
    delay = f"{HOLD_DURATION_S * 1000:.0f}ms"
    await harness.start(caddy={r"\{args.0\}s": delay}, nginx={r"delay \d+s": f"delay {delay}"})
    paths = [f"/cart?size=0&X-Accel-Redirect=@hold{seconds}" for seconds in (2, 4, 8, 16, 30)]
    paths.append(paths[0].replace("cart", ""))
    await asyncio.gather(
        *(assert_busy(harness, path, HOLD_DURATION_S, form) for path in paths for form in (None, "a=1"))
    )
    assert [request.headers["Shop-Proxy"] for request in harness.requests] == ["holds"] * 2 * len(paths)


@only_nginx
async def test_address_over_connection_limit_gets_busy_page(harness: ProxyHarness) -> None:
    await harness.start(nginx={"lane_clients 64": "lane_clients 1", "delay 2s": "delay 200ms"})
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
    public = "?Cache-Control=public, max-age=0, s-maxage=5&Vary=Accept-Language"
    assert await count_misses(f"/products/a{public}") == 2
    assert await count_misses(f"/products/a{public}", **{"Accept-Language": "de"}) in (1, 2)
    assert await count_misses(f"/products/a{public}", Cookie="shop-cart-0=a:1") == 4
    assert await count_misses(f"/products/a{public}", Authorization="Bearer a") == 4
    assert await count_misses("/products/a?Cache-Control=max-age=5") == 4
    assert await count_misses(f"/pictures/a/small{public}") == 4


def test_compose_has_the_same_lanes_and_cache() -> None:
    def settings(directory: str) -> list[str]:
        return re.sub(r"#.*|[\d.]+:|/\S+", "", (DEPLOY / directory / "services.conf").read_text()).split()

    assert settings("container") == settings("nginx")
