"""TLS on the client and HTTP listeners: which clients are accepted, and which errors the others get."""

from __future__ import annotations

import asyncio
import shutil
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from pathlib import Path

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S, until
from kvstore.cli.certs.authority import issue
from kvstore.protocol import model
from kvstore.protocol.errors import Refused, StartupError
from kvstore.server.listeners.certificate import EXPIRY_WARNING_S, NodeCertificate
from kvstore.server.node import ServerNode
from kvstore.system.tls import certificates
from kvstore.system.tls.certificates import CertificateFiles
from tests.kvstore.server.fakes import FakeRaft, RecordingLog, World, virtual_environment
from tests.kvstore.server.single_node import client, create_node
from tests.support.fakes.pki import Pki

Serve = Callable[..., AbstractAsyncContextManager[ServerNode]]


@pytest.fixture
def serve(tmp_path: Path) -> Serve:
    @asynccontextmanager
    async def run_node(files: CertificateFiles | None, **options: object) -> AsyncIterator[ServerNode]:
        raft = FakeRaft(auto_complete=True)
        node = create_node(tmp_path, raft, certificates=files, **options)
        await node.start()
        assert node.listener is not None
        raft.members = (model.Member("n1", "127.0.0.1:1", node.listener.address, "a", True),)
        try:
            yield node
        finally:
            await node.stop()

    return run_node


def rejection_codes(node: ServerNode) -> set[str]:
    stats = node.listener_stats()
    assert stats is not None
    return set(dict(stats.invalid_input))


async def is_served(kv: kvstore.Client) -> bool:
    with suppress(Refused):
        await kv.get(b"a")
        return True
    return False


async def test_client_with_certificate_is_served(pki: Pki, serve: Serve) -> None:
    async with serve(pki.files("n1")) as node:
        for server_name in ("", "kvstore", "n1"):
            async with client(node, pki.files("shop"), server_name) as kv:
                await kv.get(b"a")
                assert (await kv.status()).tls == "required"


async def test_tls_failures_raise_specific_error_codes(pki: Pki, serve: Serve) -> None:
    async with serve(pki.files("n1")) as node:
        for files, server_name, code in (
            (None, "", "tls_required"),
            (pki.files(), "", "certificate_missing"),
            (pki.files(ca="stranger"), "", "certificate_untrusted"),
            (pki.files("shop"), "n2", "certificate_mismatch"),
            (pki.files("n1-stranger"), "", "certificate_untrusted"),
            (pki.files("n1-expired"), "", "certificate_expired"),
            (pki.files("n1-early"), "", "certificate_refused"),
        ):
            async with client(node, files, server_name) as kv:
                with pytest.raises(Refused) as caught:
                    await kv.get(b"a")
                assert caught.value.code == code
        await until(
            lambda: (
                rejection_codes(node)
                == {
                    "tls_required",
                    "certificate_missing",
                    "certificate_untrusted",
                    "certificate_refused",
                    "certificate_expired",
                    "certificate_not_valid_yet",
                }
            )
        )


async def test_tls_client_gets_error_from_plaintext_node(pki: Pki, serve: Serve) -> None:
    async with serve(None) as node, client(node, pki.files("shop")) as kv:
        with pytest.raises(Refused, match="kvstore serve --certs") as caught:
            await kv.get(b"a")
        assert caught.value.code == "tls_not_offered"
        await until(lambda: rejection_codes(node) == {"tls_not_offered"})


async def test_insecure_option_makes_tls_optional(pki: Pki, serve: Serve) -> None:
    async with serve(pki.files("n1"), insecure=True) as node:
        for files in (None, pki.files(), pki.files("shop")):
            async with client(node, files) as kv:
                await kv.get(b"a")
                assert (await kv.status()).tls == "optional"
                stats = node.listener_stats()
                assert stats is not None
                assert stats.plain == (files is None)


async def test_metrics_are_served_over_https_and_loopback_http(pki: Pki, serve: Serve) -> None:
    async with serve(pki.files("n1"), http_listen="127.0.0.1:0") as node:
        assert node.http is not None
        host, _, port = node.http.address.rpartition(":")
        for context in (None, ssl.create_default_context(cafile=pki.files().ca)):
            reader, writer = await asyncio.open_connection(host, int(port), ssl=context)
            writer.write(b"GET /metrics HTTP/1.1\r\nHost: here\r\nConnection: close\r\n\r\n")
            response = (await reader.read()).decode()
            writer.close()
            assert "\nkvstore_certificate_expiry_seconds 3.15" in response  # a year


async def test_renewed_certificate_is_used_without_restart(
    pki: Pki, serve: Serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(certificates, "POLL_INTERVAL_S", 0.0)
    cert_dir = tmp_path / "own"
    cert_dir.mkdir()
    shutil.copy2(pki.path / "ca.pem", cert_dir / "ca.pem")

    def renew(name: str) -> None:
        for extension in ("key", "pem"):
            shutil.copy2(pki.path / f"{name}.{extension}", cert_dir / f"n1.{extension}")

    renew("n1-expired")
    files = CertificateFiles(*(f"{cert_dir}/{name}" for name in ("ca.pem", "n1.pem", "n1.key")))
    async with serve(files) as node, client(node, pki.files("shop")) as kv:
        with pytest.raises(Refused) as caught:
            await kv.get(b"a")
        assert caught.value.code == "certificate_expired"
        renew("n1")
        async with asyncio.timeout(PATIENCE_S):
            while not await is_served(kv):  # the client caches the rejection briefly
                await asyncio.sleep(0.01)
        renew("n1-expired")
        await kv.get(b"a")  # the existing connection is unaffected


async def test_alarm_lasts_until_the_renewed_certificate_is_in_use(
    serve: Serve, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(certificates, "POLL_INTERVAL_S", 0.0)
    pki = Pki(tmp_path_factory.mktemp("certs"))
    pki.write("n1", issue(pki.authority, "n1", [], days=29))
    async with serve(pki.files("n1"), http_listen="127.0.0.1:0") as node, client(node, pki.files("shop")) as kv:
        assert (await kv.status()).alarms == ("certificate_expires:n1",)
        assert node.http is not None
        assert node.http.not_ready_reason() == node.http.alarm() == ""

        renewed = issue(pki.authority, "n1", [], days=31)
        (pki.path / "n1.pem").write_bytes(renewed.certificate)  # unusable without its key
        assert (await kv.status()).alarms == ("certificate_expires:n1",)
        pki.write("n1", renewed)
        assert (await kv.status()).alarms == ()


async def test_wrong_certificate_prevents_startup(pki: Pki, tmp_path: Path) -> None:
    for files, code in ((pki.files("n2"), "certificate_mismatch"), (pki.files("n1-stranger"), "certificate_untrusted")):
        with pytest.raises(StartupError) as caught:
            await create_node(tmp_path, FakeRaft(), certificates=files).start()
        assert caught.value.code == code


async def test_certificate_allows_non_loopback_address(pki: Pki, serve: Serve) -> None:
    async with serve(pki.files("n1"), client_listen="0.0.0.0:0"):
        pass


def test_node_warns_daily_before_its_certificate_expires(pki: Pki) -> None:
    world = World()
    log = RecordingLog()
    certificate = NodeCertificate("n1", pki.files("n1"), virtual_environment(world), log, accepts_plain=False)
    valid_until_s = certificate.tls.contexts.get().valid_until_s
    world.wall_offset_ms = int((valid_until_s - EXPIRY_WARNING_S - 3 * 86400) * 1000) - world.wall_ms()
    certificate.start("127.0.0.1:7421")
    world.advance(2 * 86400)
    assert log.names() == []
    world.advance(3 * 86400)
    assert log.names() == ["certificate_expires"] * 2
    world.advance(EXPIRY_WARNING_S)
    assert log.names()[-2:] == ["certificate_expired"] * 2
    certificate.stop()


def test_node_warns_if_certificate_is_not_yet_valid(pki: Pki) -> None:
    world, log = World(), RecordingLog()  # its clock is years behind
    NodeCertificate("n1", pki.files("n1"), virtual_environment(world), log, accepts_plain=False).start("")
    assert log.names() == ["certificate_not_valid_yet"]


def test_node_warns_if_certificate_lacks_its_address(pki: Pki) -> None:
    for address, lines in (
        ("127.0.0.1:1", []),
        ("[::1]:1", []),
        ("n1:1", []),
        ("10.0.0.1:1", ["certificate_lacks_address"]),
        ("shop.example:1", ["certificate_lacks_address"]),
    ):
        world, log = World(), RecordingLog()
        certificate = NodeCertificate("n1", pki.files("n1"), virtual_environment(world), log, accepts_plain=False)
        world.wall_offset_ms = int(certificate.tls.contexts.get().valid_from_s * 1000) - world.wall_ms()
        certificate.start(address)
        assert log.names() == lines
