"""Whom `kvstore redis` serves without a password. All clients are local, as those of a local balancer appear to be."""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from bench.rig.cluster import CLI_MODULE
from bench.rig.patience import PATIENCE_S, until
from bench.rig.process import Process, python
from tests.kvstore.server.single_node import ADMIN_KEY, SECRET, running_cluster
from tests.support.fakes.pki import Pki

pytestmark = pytest.mark.integration

_LISTENING = re.compile(r"can connect to 127\.0\.0\.1:(\d+)\n")


@asynccontextmanager
async def local_client(
    path: Path, url: str, *options: str, tls: ssl.SSLContext | None = None
) -> AsyncIterator[Callable[[str], Awaitable[str]]]:
    """Run a gateway for the cluster at `url`. Yield a function that sends it a command and returns the reply's code."""
    command = python(CLI_MODULE, "redis", "--listen", "127.0.0.1:0", *options)
    with Process(path / "gateway.log", command, environment={"KVSTORE_URL": url}) as gateway:
        await until(lambda: _LISTENING.search(gateway.log()) or not gateway.running)
        (port,) = _LISTENING.findall(gateway.log())
        reader, writer = await asyncio.open_connection("127.0.0.1", int(port), ssl=tls)

        async def send(line: str) -> str:
            writer.write(f"{line}\r\n".encode())
            reply = await asyncio.wait_for(reader.readline(), PATIENCE_S)
            return reply.split()[0].decode()

        try:
            yield send
        finally:
            writer.transport.abort()


@pytest.mark.parametrize(("options", "reply"), [((), "-NOAUTH"), (("--auth",), "-NOAUTH"), (("--no-auth",), "+OK")])
async def test_gateway_lends_its_key_only_on_request(tmp_path: Path, options: tuple[str, ...], reply: str) -> None:
    async with (
        running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster,
        local_client(tmp_path, f"kvstore://ops:{SECRET}@{cluster.address}", *options) as send,
    ):
        assert await send("SET a 1") == reply
        assert await send(f"AUTH ops {SECRET}") == "+OK"
        assert await send("SET a 1") == "+OK"


@pytest.mark.parametrize(("options", "reply"), [((), "+OK"), (("--auth",), "-NOAUTH")])
async def test_gateway_without_key_or_certificate_is_open(tmp_path: Path, options: tuple[str, ...], reply: str) -> None:
    async with running_cluster(tmp_path) as cluster, local_client(tmp_path, cluster.address, *options) as send:
        assert await send("SET a 1") == reply


async def test_gateway_that_serves_tls_requires_a_password(tmp_path: Path, pki: Pki) -> None:
    files = pki.files("proxy")
    tls = ssl.create_default_context(cafile=files.ca)
    async with (
        running_cluster(tmp_path) as cluster,
        local_client(tmp_path, cluster.address, "--certificate", files.certificate, tls=tls) as send,
    ):
        assert await send("SET a 1") == "-NOAUTH"


@pytest.mark.parametrize("options", [(), ("--auth",)])
async def test_gateway_does_not_lend_its_client_certificate(tmp_path: Path, pki: Pki, options: tuple[str, ...]) -> None:
    files = pki.files("shop")
    async with running_cluster(tmp_path, certificates=pki.files("n1")) as cluster:
        url = f"kvstore://{cluster.address}?ca={files.ca}&certificate={files.certificate}"
        async with local_client(tmp_path, url, *options) as send:
            assert await send("SET a 1") == "-NOAUTH"
            assert await send('AUTH "" ""') == "-WRONGPASS"
            assert await send("SET a 1") == "-NOAUTH"
