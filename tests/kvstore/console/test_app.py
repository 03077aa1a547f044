"""Tests for the console's authentication, permissions and session limits."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from bench.rig.patience import PATIENCE_S
from kvstore import Put, StartupError
from kvstore.cli.main import run
from kvstore.client.transport.url import parse_cluster
from kvstore.console import app, sessions
from kvstore.console.app import serve_console
from kvstore.console.pages import PAGES
from kvstore.console.sessions import Sessions
from tests.kvstore.console.visitor import ADMIN, console, one_node, open_visitor
from tests.kvstore.server.single_node import ADMIN_KEY
from tests.support.fakes.pki import Pki


async def test_session_has_the_key_permissions_until_key_is_removed(tmp_path: Path) -> None:
    async with (
        one_node(tmp_path, admin_key=ADMIN_KEY) as cluster,
        cluster.client("ops") as ops,
        console(f"kvstore://{ADMIN}@{cluster.address}") as url,  # visitors must not inherit this key
        open_visitor(url) as visitor,
    ):
        await ops.txn(success=[Put("order/1", "mine"), Put("user/1", "hush")])
        secret = await ops.access_add("shop", read=["order/"])
        for path in PAGES:
            assert (await visitor.open(path)).response.url.path == "/sign-in"
        assert not visitor.page.select("[name=guest], #error, #key-file")
        for invalid_key, status in (("", 403), (f"ops:{secret}", 403), (secret, 400)):
            assert (await visitor.sign_in(invalid_key)).response.status == status
            assert "kvstore://" not in visitor.text()
            assert secret not in str(visitor.page)

        await visitor.sign_in(f"\ufeffshop:{secret}")  # pasted from a file with a byte order mark
        (cookie,) = visitor.session.cookie_jar
        assert (cookie["httponly"], cookie["samesite"], secret in cookie.value) == (True, "Strict", False)
        assert "mine" in (await visitor.open("/keys?prefix=order/")).text()
        for path in ("/keys", "/keys?prefix=user/", "/record?key=user/1", "/download?key=user/1", "/sizes"):
            assert ((await visitor.open(path)).response.status, b"hush" in visitor.body) == (403, False)
        await visitor.wait_for("Choose one of its prefixes. order/", "/keys")
        await visitor.wait_for("Only an admin key", "/events")

        await ops.access_change("shop", read=["user/"])
        assert (await visitor.open("/keys?prefix=order/")).response.status == 403
        await ops.access_remove("shop")
        assert b"hush" not in (await visitor.open("/record?key=user/1")).body
        await visitor.wait_for("Your session has ended")

        await visitor.sign_in(ADMIN)
        (cookie,) = (morsel for morsel in visitor.session.cookie_jar if morsel["path"].startswith(visitor.base_path))
        await visitor.open("/sign-out", {})
        assert not (await visitor.open("/", Cookie=f"{cookie.key}={cookie.value}")).is_signed_in


async def test_session_does_not_leak_to_servers_on_other_ports(tmp_path: Path) -> None:
    async with one_node(tmp_path) as cluster, console(cluster.address) as url, open_visitor(url) as visitor:
        await visitor.sign_in("")
        assert not visitor.session.cookie_jar.filter_cookies(visitor.response.url.with_port(8000).with_path("/"))
        (cookie,) = visitor.session.cookie_jar
        async with open_visitor(url) as attacker:
            for attacker.base_path, stolen in (
                (visitor.base_path, ""),
                ("", cookie.value),
                ("/" + "a" * 16, cookie.value),
            ):
                assert not (await attacker.open("/", Cookie=f"{cookie.key}={stolen}")).is_signed_in


async def test_cross_site_requests_are_rejected(tmp_path: Path) -> None:
    async with one_node(tmp_path) as cluster, console(cluster.address) as url, open_visitor(url) as visitor:
        assert (await visitor.sign_in("")).is_signed_in
        assert "default-src 'none'" in visitor.response.headers["Content-Security-Policy"]
        for host in ("rebound.example", "localhost.example:7400", "127.0.0.1.example", "a@localhost", "[::1"):
            assert (await visitor.open("/", Host=host)).response.status == 421
        for origin in ("https://example.com", "http://127.0.0.1:8000", "null", ""):
            for path in ("/sign-in", "/sign-out"):
                assert (await visitor.open(path, {"guest": "yes"}, Origin=origin)).response.status == 403
        http_sign_in = await visitor.open("/sign-in", {"guest": "yes"}, Host="192.0.2.1", Origin="http://192.0.2.1")
        assert (http_sign_in.response.status, b"Use HTTPS" in http_sign_in.body) == (403, True)
        subresource_headers = {"Sec-Fetch-Site": "same-site", "Sec-Fetch-Dest": "image"}
        assert (await visitor.open("/sizes", None, **subresource_headers)).response.status == 403
        assert (await visitor.open("/")).is_signed_in


async def test_remote_access_requires_tls_and_an_access_key(tmp_path: Path, pki: Pki) -> None:
    with pytest.raises(StartupError, match="address_not_loopback"):
        async with serve_console(Sessions(parse_cluster("127.0.0.1:1")), "0.0.0.0:0"):
            pass
    async with (
        one_node(tmp_path) as cluster,
        cluster.client() as anonymous,
        console(cluster.address, hosts=["ops.example"], certificate=pki.files("proxy").certificate) as url,
        open_visitor(url, pki.files().ca) as visitor,
    ):
        assert not (await visitor.sign_in("")).is_signed_in  # even though the cluster allows anonymous access
        await visitor.sign_in(f"ops:{await anonymous.access_add('ops', admin=True)}")
        assert [cookie["secure"] for cookie in visitor.session.cookie_jar] == [True]


async def test_console_certificate_is_shared_only_on_request(tmp_path: Path, pki: Pki) -> None:
    files = pki.files("shop")
    async with one_node(tmp_path, certificates=pki.files("n1")) as cluster:
        endpoints = parse_cluster(cluster.address, ca=files.ca, certificate=files.certificate)
        for is_shared in (False, True):
            async with (
                serve_console(Sessions(endpoints, share_certificate=is_shared), "127.0.0.1:0") as url,
                open_visitor(url) as visitor,
            ):
                assert (await visitor.sign_in("")).is_signed_in == is_shared
                assert ("certificate_missing" in visitor.text()) != is_shared


async def test_secret_is_not_sent_to_remote_host_without_tls() -> None:
    async with console("192.0.2.1:7421") as url, open_visitor(url) as visitor:
        assert "tls_required" in (await visitor.sign_in(ADMIN)).text()


@pytest.mark.parametrize("options", [["--share-certificate"], ["--allow-host", "https://a"], ["--listen", "7400"]])
def test_invalid_options_are_rejected(options: list[str]) -> None:
    assert run(["console", *options]) == 2


def test_ipv6_attempts_count_by_household() -> None:
    first, same_household, neighbour = (sessions._rate_limit_key(f"2001:db8:0:{net}::1") for net in ("0", "ff", "100"))
    assert first == same_household != neighbour


async def test_sessions_attempts_and_connections_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SESSIONS_MAX", "ATTEMPTS_MAX"):
        monkeypatch.setattr(sessions, name, 2)
    monkeypatch.setattr(sessions, "SESSIONS_PER_KEY_MAX", 1)
    async with (
        one_node(tmp_path, admin_key=ADMIN_KEY) as cluster,
        cluster.client("ops") as ops,
        console(cluster.address) as url,
        open_visitor(url) as admin,
        open_visitor(url) as first,
        open_visitor(url) as second,
    ):
        shop, third = [f"{name}:{await ops.access_add(name)}" for name in ("shop", "third")]
        for visitor, key in ((admin, ADMIN), (first, shop), (second, shop)):
            assert (await visitor.sign_in(key)).is_signed_in
        assert [(await user.open("/")).is_signed_in for user in (admin, first, second)] == [True, False, True]
        assert "2 visitors are signed in" in (await first.sign_in(third)).text()
        assert [(await first.sign_in(f"ops:{'x' * 32}")).response.status for _ in range(2)] == [403, 429]

        monkeypatch.setattr(app, "CONNECTIONS_MAX", 4)
        idle_connections = [await asyncio.open_connection("127.0.0.1", admin.response.url.port) for _ in range(12)]
        assert await asyncio.wait_for(idle_connections[0][0].read(), PATIENCE_S) == b""
        for _, writer in idle_connections:
            writer.close()
        assert (await admin.open("/")).is_signed_in
        monkeypatch.setattr(sessions, "LIFETIME_S", 0.0)
        assert not (await admin.open("/")).is_signed_in
