"""The files in `deploy/`, the secrets that they distribute, and a harness that runs their proxies."""

from __future__ import annotations

import asyncio
import io
import re
import shutil
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from bench.common import proxy
from bench.rig.cluster import free_ports, until
from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process

DEPLOY = ROOT / "deploy"
# The exact set of secrets that each program receives.
SECRETS = {
    "users": {"USERS_MASTER_KEY", "USERS_EVENTS_SECRET", "STORE_CREDIT_SECRET"},
    "orders": {"ORDERS_MASTER_KEY", "USERS_EVENTS_SECRET", "STORE_CREDIT_SECRET"},
    "worker": {"ORDERS_MASTER_KEY", "STORE_CREDIT_SECRET"},
    "pages": {"PAGES_SECRET"},
}
POOL_SIZE = 2
QUEUE_FILES = {
    "/queue/now.json": "public, max-age=1",
    "/queue/wait.de.html": "public, max-age=600, no-transform",
    "/queue/reloads.js": "public, max-age=600, no-transform",
}


def require_program(name: str, package: str) -> str:
    """Return the path of a program, or skip the test if it is not installed."""
    path = shutil.which(name)
    if path is None:
        pytest.skip(f"{name} is not installed: apt install {package}")
    return path


class ProxyHarness:
    """A proxy and a fake storefront that echoes the request body.

    The query parameters `block`, `crash` and `size` control the response. All parameters are echoed as headers.
    """

    def __init__(self, name: str, directory: Path, stack: AsyncExitStack) -> None:
        self.name = name
        self.directory = directory
        self._stack = stack
        self.port, self._pages_port = free_ports(2)
        self.requests: list[web.BaseRequest] = []
        self.unblocked = asyncio.Event()

    async def start_proxy(self, **changes: dict[str, str]) -> None:
        """Start the proxy. `changes` maps a proxy name to regex substitutions for its config."""
        config = self.directory / "config"
        program = require_program(self.name, self.name)
        if self.name == "caddy":
            text = proxy.adapt_caddyfile(proxy.CADDYFILE.read_text(), {"pages": self._pages_port})
            patterns = {"service 256": f"service {POOL_SIZE}"}
            command = proxy.caddy_command(config)
        else:
            text = "".join((DEPLOY / name).read_text() for name in ("nginx/services.conf", "nginx/shop.conf"))
            text = re.sub("include .*", lambda _: text, (DEPLOY / "container/nginx.conf").read_text())
            patterns = {
                "/tmp|/var/l../nginx": str(self.directory),
                "/etc/nginx/conf.d": str(DEPLOY / "nginx"),
                r"(listen \[|ssl_cert|worker_rlimit|worker_proc).*": "",
                "listen 80": f"listen 127.0.0.1:{free_ports(1)[0]}",
                "listen 443 ssl": f"listen 127.0.0.1:{self.port}",
                ":8000": f":{self._pages_port}",
                "max_conns=256": f"max_conns={POOL_SIZE}",
            }
            # The default user's group depends on the build, and may not exist. Only root is affected.
            command = [program, "-c", str(config), "-e", "stderr", "-g", "daemon off; master_process off; user root;"]
        for pattern, replacement in (patterns | changes.get(self.name, {})).items():
            text, count = re.subn(pattern, replacement, text)
            assert count, pattern
        config.write_text(text)
        variables = {"SHOP_URL": f"http://127.0.0.1:{self.port}", "HOME": str(self.directory)}
        variables["SHOP_FILES"] = str(self.directory)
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
        self.requests.append(request)
        body = await request.content.read() if request.method == "POST" else b""
        if "block" in request.query:
            await self.unblocked.wait()
        if "crash" in request.query and request.transport:
            request.transport.abort()
        if "size" in request.query:
            body = bytes(int(request.query["size"]))
        if request.path in QUEUE_FILES:
            return web.Response(text="storefront", headers={"Cache-Control": "public, max-age=60", "Vary": "Cookie"})
        return web.Response(body=body, headers=request.query, content_type="text/html")

    async def send(self, path: str, form: str | None = None, **headers: str) -> tuple[int, str, Any]:
        url = f"http://127.0.0.1:{self.port}{path}"
        body = io.BytesIO(form.encode()) if form else None
        async with aiohttp.request("POST" if form else "GET", url, data=body, headers=headers) as response:
            return response.status, await response.text(), response.headers

    async def stall(self, line: str, rest: str = "\r\n", source: str = "127.0.0.1") -> asyncio.StreamReader:
        """Start a request, and return its unread response."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port, local_addr=(source, 0))
        self._stack.callback(writer.close)  # also keeps the reader alive, without which asyncio would discard the data
        writer.write(f"{line} HTTP/1.1\r\nHost: 127.0.0.1\r\n{rest}".encode())
        return reader

    async def wait_for_requests(self, count: int) -> None:
        async def have_arrived() -> bool:
            return len(self.requests) >= count

        await until(have_arrived, PATIENCE_S, f"{count} requests to reach the storefront")
