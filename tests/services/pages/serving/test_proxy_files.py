"""The shipped Caddy configuration serves the images and stylesheet that the storefront copies to disk."""

from __future__ import annotations

import asyncio
import errno
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import aiohttp
import pytest
from yarl import URL

from bench.common import proxy
from bench.rig.cluster import free_ports
from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process, python
from services.pages.serving import page_cache, proxy_files
from services.pages.serving.proxy_files import PERIOD_S
from tests.services.orders.catalogue.products import RED, add_image
from tests.services.pages.conftest import Pages
from tests.services.pages.presentation.overlays import write_files

pytestmark = pytest.mark.integration

_MOUNT = ROOT / "deploy/one-machine/run-shop-files.mount"
needs_caddy = pytest.mark.skipif(shutil.which("caddy") is None, reason="caddy is not installed: apt install caddy")


@asynccontextmanager
async def caddy(pages: Pages, files: Path, *wrapper: str) -> AsyncIterator[int]:
    (port,), config = free_ports(1), files.with_name("Caddyfile")
    config.write_text(proxy.adapt_caddyfile(proxy.CADDYFILE.read_text(), {"pages": pages.server.port or 0}))
    variables = {"SHOP_URL": f"http://127.0.0.1:{port}", "SHOP_FILES": str(files), "HOME": str(files.parent)}
    command = [*wrapper, *proxy.caddy_command(config)]
    with Process(files.with_name("caddy.log"), command, environment=variables) as process:
        await asyncio.to_thread(process.wait_for_port, port)
        yield port


async def get(port: int | None, path: str, method: str = "GET", **headers: str) -> tuple[int, bytes, dict[str, Any]]:
    """Return the status, body and headers. Only responses from the storefront carry `X-Request-Id`."""
    url = URL(f"http://127.0.0.1:{port}{path}", encoded=True)
    async with aiohttp.request(method, url, headers=headers, allow_redirects=False) as response:
        return (
            response.status,
            await response.read(),
            {name.title(): response.headers.getall(name) for name in response.headers},
        )


async def public_paths(pages: Pages) -> tuple[str, str]:
    image = f"/pictures/{await add_image(pages.paid_shop.shop, pages.paid_shop.staff, RED)}/small"
    return image, re.findall(r"/style-\w+\.css", (await get(pages.server.port, "/"))[1].decode())[0]


def list_files(directory: Path) -> set[str]:
    return {path.relative_to(directory).as_posix() for path in directory.rglob("*") if path.is_file()}


@needs_caddy
async def test_caddy_serves_current_copies_like_the_storefront(pages: Pages, tmp_path: Path) -> None:
    (files := tmp_path / "files").mkdir()
    await pages.serve(file_cache=files)
    async with caddy(pages, files) as port:
        for path in await public_paths(pages):
            status, body, headers = await get(port, path)
            assert (status, "X-Request-Id" in headers) == (200, True)
            # Copies expire at the end of each `PERIOD_S` interval, which may fall between requests, so try twice.
            hostile_headers = {"If-Match": '"x"', "Range": "bytes=999999-"}
            responses = [await get(port, path, **hostile_headers) for _ in range(2)]
            copy = next(response for response in responses if "X-Request-Id" not in response[2])
            framing = ("Content-Length", "Transfer-Encoding", "Connection")  # Caddy sends a compressed file in chunks
            for ignored_header in (
                "X-Request-Id",
                "Date",
                "Server",
                "Via",
                *(framing if path.endswith(".css") else ()),
            ):
                headers.pop(ignored_header, None)
                copy[2].pop(ignored_header, None)
            assert copy == (200, body, headers)
            assert (await get(port, path, "POST"))[0] in (403, 405)

        period = int(time.time()) // PERIOD_S
        write_files(
            files, {f"{period - 1}/pictures/old/small": "x", f"{period}/pictures/a/other": "x", f"{period}/cart": "x"}
        )
        for path in ("/pictures/old/small", f"/pictures/../../{period - 1}/pictures/old/small", "/pictures/a/other"):
            status, _, headers = await get(port, path)
            assert (status, headers["Cache-Control"]) == (404, ["no-store, no-transform"])
        assert (await get(port, "/cart"))[1] != b"x"
        assert (await get(port, "/style-0123456789ab.css"))[2]["Cache-Control"] == ["no-store"]


@pytest.mark.may_skip
@needs_caddy
@pytest.mark.skipif(
    os.geteuid() != 0 or sys.platform != "linux", reason="mounting a file system requires root on Linux"
)
async def test_caddy_does_not_follow_links_with_shipped_mount_options(pages: Pages, tmp_path: Path) -> None:
    if subprocess.run(["unshare", "--mount", "true"]).returncode:
        pytest.skip("mounting is not permitted in this environment")
    keys = write_files(tmp_path / "keys", {"small": "secret"})
    (files := tmp_path / "files").mkdir()
    options = re.findall(r"^Options=(.*),uid=", _MOUNT.read_text(), re.M)[0]
    period = int(time.time()) // PERIOD_S
    setup_script = f"""
        mount -t tmpfs -o {options} tmpfs {files}
        for period in {period} {period + 1}; do
            mkdir -p {files}/$period/pictures/file {files}/$period/pictures/plain && cd {files}/$period/pictures
            ln -s {keys}/small file/small; ln -s {keys} folder; ln {keys}/small file/large || true
            printf image > plain/small
        done
        exec "$@"
    """
    async with caddy(pages, files, "unshare", "--mount", "sh", "-ec", setup_script, "sh") as port:
        assert (await get(port, "/pictures/plain/small"))[1] == b"image"
        for name in ("file/small", "file/large", "folder/small"):
            status, body, headers = await get(port, f"/pictures/{name}")
            assert (status >= 400, b"secret" in body, "public" in str(headers)) == (True, False, False)


async def test_only_public_files_are_copied_and_stale_copies_are_removed(
    pages: Pages, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert page_cache._FILE_TTL_S + PERIOD_S < 300
    clock = SimpleNamespace(time=lambda: 1_900_000_099)
    monkeypatch.setattr(proxy_files, "time", clock)
    files = write_files(tmp_path / "files", {"19000000/pictures/restored/small": "", "not-ours": ""})
    await pages.serve(file_cache=files)
    image, style = await public_paths(pages)
    for path in (image, style, "/pictures/none/small", "/style-0123456789ab.css", "/robots.txt", "/cart"):
        await get(pages.server.port, path)
    assert list_files(files) == {"not-ours", f"19000000{image}", f"19000000{style}", f"19000000{style}.gz"}
    clock.time = lambda: 1_900_000_100
    await get(pages.server.port, style)
    assert list_files(files) == {"not-ours", f"19000001{style}", f"19000001{style}.gz"}

    monkeypatch.setattr(proxy_files, "_write", failing_write := Mock(side_effect=OSError(errno.ENOSPC, "full")))
    for clock.time, attempts in ((lambda: 1_900_000_100, 1), (lambda: 1_900_000_200, 2)):
        assert [(await get(pages.server.port, image))[0] for _ in range(2)] == [200, 200]
        assert failing_write.call_count == attempts


@pytest.mark.parametrize("name", [".", "missing"])
def test_public_storefront_rejects_an_ordinary_directory(tmp_path: Path, name: str) -> None:
    port, unused_port = free_ports(2)
    options = [
        f"--port={port}",
        *(f"--{service}-url=http://127.0.0.1:{unused_port}" for service in ("users", "orders")),
    ]
    command = python("services.pages", *options, "--public-url=https://shop.example", f"--file-cache={name}")
    environment = os.environ | {"PYTHONPATH": str(ROOT), "KVSTORE_URL": f"127.0.0.1:{unused_port}"}
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, timeout=PATIENCE_S)
    assert result.returncode == 1
    assert b"mount a tmpfs there" in result.stderr


@pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root")
def test_only_a_mount_without_symlinks_is_safe(tmp_path: Path) -> None:
    options = re.findall(r"^Options=(.*),uid=", _MOUNT.read_text(), re.M)[0]
    check = f"from {proxy_files.__name__} import *; print(is_unsafe_cache(Path('{tmp_path}')))"
    for mount_options, is_unsafe in ((options, b"False"), ("size=1M", b"True")):
        script = f'mount -t tmpfs -o {mount_options} tmpfs {tmp_path}; exec "$@"'
        command = ["unshare", "--mount", "sh", "-ec", script, "sh", sys.executable, "-c", check]
        environment = os.environ | {"PYTHONPATH": str(ROOT)}
        assert subprocess.check_output(command, env=environment, timeout=PATIENCE_S).strip() == is_unsafe
