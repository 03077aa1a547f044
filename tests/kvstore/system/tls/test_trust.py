"""A certificate is trusted only for its purpose, and only until it is revoked or any part of its chain expires."""

from __future__ import annotations

import asyncio
import json
import shutil
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import aiohttp
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

import kvstore
from bench.rig.cluster import HELLO_FRAME
from bench.rig.patience import PATIENCE_S, until
from kvstore import unstable
from kvstore.cli.certs import authority
from kvstore.cli.certs.authority import CertificatePair, issue, new_authority
from kvstore.cli.main import run
from kvstore.protocol import model
from kvstore.protocol.errors import Refused, StartupError
from kvstore.state.access.keys import NODE, Access
from kvstore.system.tls import certificates, trust
from kvstore.system.tls.certificates import CertificateFiles, client_context, node_contexts
from kvstore.system.tls.x509 import verified_certificate
from tests.kvstore.raft.wire.tls_peers import Cluster
from tests.kvstore.server.single_node import SingleNodeCluster, client, rejection_code, running_cluster
from tests.support.fakes.pki import Pki

pytestmark = pytest.mark.integration

DAY_S = 86400


@pytest.fixture
def fresh_pki(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Pki:
    """Return a PKI that the test may modify, and shorten the interval at which changes are detected."""
    for module in (certificates, trust):
        monkeypatch.setattr(module, "POLL_INTERVAL_S", 0.02)
    (tmp_path / "certs").mkdir()
    return Pki(tmp_path / "certs")


@asynccontextmanager
async def run_node(path: Path, files: CertificateFiles) -> AsyncIterator[SingleNodeCluster]:
    async with running_cluster(path, certificates=files, http_listen="127.0.0.1:0") as cluster:
        yield cluster


@asynccontextmanager
async def raw_connection(address: str, files: CertificateFiles) -> AsyncIterator[asyncio.StreamReader]:
    """Yield a connection whose Hello the node has accepted. Unlike a client, it never reconnects."""
    reader, writer = await asyncio.open_connection(*address.split(":"), ssl=client_context(files))
    try:
        writer.write(HELLO_FRAME)
        assert b"certificate" not in await reader.read(4096)
        yield reader
    finally:
        writer.transport.abort()


async def wait_for_close(reader: asyncio.StreamReader) -> None:
    with suppress(ConnectionError):
        assert await asyncio.wait_for(reader.read(), PATIENCE_S) == b""


async def run_certs(cluster: SingleNodeCluster, pki: Pki, *arguments: str) -> int:
    url = f"kvstore://{cluster.address}?ca={pki.files().ca}&certificate={pki.files('shop').certificate}"
    certs_option = () if arguments[0] == "revoked" else ("--certs", str(pki.path))
    endpoints_option = ("--endpoints", url) if arguments[0].startswith("revoke") else ()
    return await asyncio.to_thread(run, ["certs", *arguments, *certs_option, *endpoints_option])


async def error_code_for(cluster: SingleNodeCluster, files: CertificateFiles) -> str:
    async with client(cluster.node, files) as kv:
        return await rejection_code(kv.get(b"a"))


def issue_from_intermediate(pki: Pki, days: int) -> None:
    """Issue n1 a one-year certificate from an intermediate CA that expires in `days` days."""
    keys = [ec.generate_private_key(ec.SECP256R1()) for _ in range(2)]
    authorities = [
        authority._sign(
            authority._builder(
                authority._x509_name(name), authority._x509_name("root"), key.public_key(), ca_days, None
            )
            .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .add_extension(authority._key_usage(signs_certificates=True), critical=True),
            key,
            keys[0],
        )
        for name, key, ca_days in zip(("root", "middle"), keys, (3650, days), strict=True)
    ]
    leaf = issue(authorities[1], "n1", [])
    pki.write("ca", authorities[0])
    pki.write("n1", CertificatePair(leaf.certificate + authorities[1].certificate, leaf.key))


# --- purposes ---------------------------------------------------------------------------------------------------------


async def test_client_port_accepts_only_client_certificates(tmp_path: Path, pki: Pki) -> None:
    """A removed node or a proxy could otherwise use an open cluster, or an access key that shares its name."""
    async with run_node(tmp_path, pki.files("n1")) as cluster:
        for name in ("n1", "n3", "proxy"):
            assert await error_code_for(cluster, pki.files(name)) == "certificate_wrong_purpose"
        assert await error_code_for(cluster, pki.files("shop")) == ""


async def test_client_does_not_accept_a_server_certificate_as_a_node(pki: Pki) -> None:
    """A gateway on a node's machine has the same address in its certificate, but must not receive any secret."""
    received: list[bytes] = []

    class RecordingProtocol(asyncio.Protocol):
        data_received = received.append

    accept = unstable.accept_tls(RecordingProtocol, certificate=pki.files("proxy").certificate)
    async with await asyncio.get_running_loop().create_server(accept, "127.0.0.1", 0) as server:
        url = f"kvstore://shop:{'s' * 32}@127.0.0.1:{server.sockets[0].getsockname()[1]}?ca={pki.files().ca}"
        async with kvstore.connect(url, timeout_s=PATIENCE_S) as kv:
            assert await rejection_code(kv.get(b"a")) == "certificate_wrong_purpose"
    assert received == []


def test_address_in_a_node_certificate_is_not_a_node_name(fresh_pki: Pki) -> None:
    fresh_pki.write("n2", issue(fresh_pki.authority, "n2", ["n1"]))
    for name in ("n1", "localhost", "kvstore"):
        with pytest.raises(StartupError, match="for n2, not for"):
            node_contexts(fresh_pki.files("n2"), name)


def test_using_a_node_certificate_for_a_server_is_an_error(pki: Pki) -> None:
    unstable.accept_tls(asyncio.Protocol, certificate=pki.files("proxy").certificate)
    with pytest.raises(StartupError, match=r"kvstore certs server.*certificate_unusable"):
        unstable.accept_tls(asyncio.Protocol, certificate=pki.files("n1").certificate)


# --- revocation -------------------------------------------------------------------------------------------------------


async def test_revocation_is_immediate_and_survives_restart_and_restore(
    tmp_path: Path, fresh_pki: Pki, capsys: pytest.CaptureFixture[str]
) -> None:
    """Revocation needs only the name, and also covers certificates from before the last renewal."""
    (tmp_path / "lost").mkdir()
    stolen_pki = Pki(tmp_path / "lost")
    shutil.copy(fresh_pki.files().ca, stolen_pki.files().ca)
    stolen_pki.write("old", issue(fresh_pki.authority, "backup", None, now=datetime.now(UTC) - timedelta(days=300)))
    stolen_pki.write("new", issue(fresh_pki.authority, "backup", None))
    async with (
        run_node(tmp_path, fresh_pki.files("n1")) as cluster,
        raw_connection(cluster.address, stolen_pki.files("old")) as reader,
    ):
        async with client(cluster.node, stolen_pki.files("new")) as attacker:
            page = await attacker.export(address="")
            assert await run_certs(cluster, fresh_pki, "revoke", "backup", "--allow-unknown") == 0
            await wait_for_close(reader)
            assert await rejection_code(attacker.export(page.export, 0, address="")) == "certificate_revoked"
        assert await run_certs(cluster, fresh_pki, "client", "backup") == 0
        assert await error_code_for(cluster, fresh_pki.files("backup")) == ""
        capsys.readouterr()
        assert await run_certs(cluster, fresh_pki, "revoked", "--output", "json") == 0
        assert [entry["name"] for entry in json.loads(capsys.readouterr().out)] == ["backup"]
        async with client(cluster.node, fresh_pki.files("backup")) as kv:
            await kv.backup(tmp_path / "backup")
    restore = ["restore", str(tmp_path / "backup"), "--name", "n1", "--data-dir", str(tmp_path / "restored" / "n1")]
    restore += ["--peers", "n1=127.0.0.1:7411/127.0.0.1:7421", "--cluster-token", "new"]
    assert await asyncio.to_thread(run, restore) == 0
    for path in (tmp_path, tmp_path / "restored"):
        async with running_cluster(path, certificates=fresh_pki.files("n1"), cluster_id="", members=()) as cluster:
            for name in ("old", "new"):
                assert await error_code_for(cluster, stolen_pki.files(name)) == "certificate_revoked"
    async with run_node(tmp_path, fresh_pki.files("n1")) as cluster:
        assert await run_certs(cluster, fresh_pki, "revoke", "backup", "--undo") == 0
        assert await error_code_for(cluster, stolen_pki.files("old")) == ""


async def test_revoke_supports_older_option_and_prevents_lockout(
    tmp_path: Path, fresh_pki: Pki, capsys: pytest.CaptureFixture[str]
) -> None:
    async with run_node(tmp_path, fresh_pki.files("n1")) as cluster:
        for name, reason in (
            ("shop", "this command is using"),
            ("n1", "is a member"),
            ("proxy", "Only node and client"),
        ):
            assert await run_certs(cluster, fresh_pki, "revoke", name) == 1
            assert reason in " ".join(capsys.readouterr().err.split())
        assert cluster.node.machine.access.revoked == {}
        for suffix in ("pem", "key"):
            shutil.copy(fresh_pki.path / f"shop.{suffix}", fresh_pki.path / f"stolen.{suffix}")
        assert await run_certs(cluster, fresh_pki, "client", "shop") == 0  # perhaps in the same second as the first one
        assert await run_certs(cluster, fresh_pki, "revoke", "shop", "--older") == 0
        assert await error_code_for(cluster, fresh_pki.files("stolen")) == "certificate_revoked"
        assert await error_code_for(cluster, fresh_pki.files("shop")) == ""


async def test_revoke_rejects_an_unknown_name(
    tmp_path: Path, pki: Pki, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.cli.certs.commands.time", Mock(time=time.time))  # skips the wait for the next second
    async with run_node(tmp_path, pki.files("n1")) as cluster, client(cluster.node, pki.files("shop")) as kv:
        await kv.access_add("anybody", admin=True)
        await kv.access_add("laptop", certificate=True)
        await kv.access_add("reports")
        await kv.certificates_revoke("lost", 1)
        for arguments in ("lpatop", "lpatop --force", "lpatop --undo", "reports", "anybody"):
            assert await run_certs(cluster, pki, "revoke", *arguments.split()) == 1
            assert "[certificate_unknown]" in capsys.readouterr().err
        assert await kv.certificates_revoked() == {"lost": 1}
        for name in ("laptop", "lost"):
            assert await run_certs(cluster, pki, "revoke", name) == 0
            assert (await kv.certificates_revoked())[name] > 1


async def test_only_admins_can_revoke_certificates(tmp_path: Path, pki: Pki) -> None:
    async with run_node(tmp_path, pki.files("n1")) as cluster, client(cluster.node, pki.files("shop")) as kv:
        await kv.access_add("anybody", admin=True)
        for name, before_s in (("", 1), ("x" * 65, 1), ("a\n", 1), ("a", -1), ("a", 2**62)):
            assert await rejection_code(kv.certificates_revoke(name, before_s)) == "invalid_request"
        await kv.access_add("shop", certificate=True, write=[b""])
        async with client(cluster.node, pki.files("shop")) as shop:
            assert await rejection_code(shop.certificates_revoke("n1", 1)) == "access_denied"
            assert await rejection_code(shop.certificates_revoked()) == "access_denied"


def test_revocations_are_monotonic_and_limited_in_number() -> None:
    access = Access({}, NODE, {str(number): 5 for number in range(model.REVOKED_NAMES_MAX)})
    assert access.with_change(model.RevokeCertificates("7", 3), 0, 0).revoked["7"] == 5
    assert access.with_change(model.SetAccess("ops", True, admin=True), 0, 0).revoked == access.revoked
    with pytest.raises(Refused) as caught:
        access.with_change(model.RevokeCertificates("new", 9), 0, 0)
    assert caught.value.code == "too_many_revocations"
    assert (
        access.with_change(model.RevokeCertificates("7", 0), 0, 0)
        .with_change(model.RevokeCertificates("new", 9), 0, 0)
        .revoked["new"]
    )


def test_revoked_node_is_disconnected_in_both_directions(pki: Pki) -> None:
    cluster = Cluster("n1", "n2")
    tls = pki.tls("n1")
    first = cluster.start("n1", tls)
    second = cluster.start("n2", pki.tls("n2"))
    cluster.time.run_until(cluster.is_fully_connected)
    assert second.transport.send("n1", b"on its way")
    tls.trust.set_revoked({"n2": int(time.time()) + 1})
    cluster.time.advance(10)
    assert (first.inbox, first.connected_peers, second.connected_peers) == ([], set(), set())
    assert second.transport.refused["certificate_revoked"]


# --- closing established connections ----------------------------------------------------------------------------------


async def test_connection_closes_if_its_ca_is_removed_but_not_if_renewed(tmp_path: Path, fresh_pki: Pki) -> None:
    ca = fresh_pki.path / "ca.pem"
    bundle = fresh_pki.authority.certificate + (fresh_pki.path / "stranger.pem").read_bytes()
    ca.write_bytes(bundle)
    other_ca = CertificatePair(
        (fresh_pki.path / "stranger.pem").read_bytes(), (fresh_pki.path / "stranger.key").read_bytes()
    )
    fresh_pki.write("guest", issue(other_ca, "guest", None))
    async with (
        run_node(tmp_path, fresh_pki.files("n1")) as cluster,
        raw_connection(cluster.address, fresh_pki.files("guest")) as guest,
        raw_connection(cluster.address, fresh_pki.files("shop")),
    ):
        ca.write_bytes(new_authority(key=fresh_pki.authority.key).certificate)
        await wait_for_close(guest)
        assert cluster.node.listener is not None
        await until(lambda: cluster.node.listener.stats().connections == 1)


async def test_client_disconnects_when_it_stops_trusting_the_node_ca(tmp_path: Path, fresh_pki: Pki) -> None:
    shutil.copy(fresh_pki.path / "ca.pem", fresh_pki.path / "mine.pem")
    async with (
        run_node(tmp_path, fresh_pki.files("n1")) as cluster,
        client(cluster.node, fresh_pki.files("shop", "mine")) as kv,
    ):
        await kv.get(b"a")
        shutil.copy(fresh_pki.path / "stranger.pem", fresh_pki.path / "mine.pem")
        await until(lambda: cluster.node.listener.stats().connections == 0)


@pytest.mark.parametrize("expiring", ["shop", "ca"])
async def test_connection_closes_when_its_certificate_or_ca_expires(
    tmp_path: Path, fresh_pki: Pki, monkeypatch: pytest.MonkeyPatch, expiring: str
) -> None:
    fresh_pki.write(
        expiring,
        issue(fresh_pki.authority, "shop", None, 2)
        if expiring == "shop"
        else new_authority(2, key=fresh_pki.authority.key),
    )
    async with (
        run_node(tmp_path, fresh_pki.files("n1")) as cluster,
        raw_connection(cluster.address, fresh_pki.files("shop")) as reader,
    ):
        monkeypatch.setattr(trust, "time", lambda: time.time() + 3 * DAY_S)
        await wait_for_close(reader)


def test_node_issues_no_session_tickets(pki: Pki) -> None:
    """A resumed session would not present a certificate."""
    contexts = node_contexts(pki.files("n1"), "n1")
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    dialler = client_context(pki.files("shop")).wrap_bio(to_client, to_server, server_hostname="n1")
    acceptor = contexts.accepting.wrap_bio(to_server, to_client, server_side=True)
    for step in (dialler.do_handshake, acceptor.do_handshake) * 2 + (dialler.read,):
        with suppress(ssl.SSLWantReadError):
            step()
    assert acceptor.getpeercert()
    assert dialler.session is None or not dialler.session.has_ticket


# --- an issuing CA without its root -----------------------------------------------------------------------------------


@pytest.mark.parametrize("form", ["issuing", "issuing-alone"])
async def test_issuing_ca_suffices_and_its_sibling_is_not_trusted(tmp_path: Path, fresh_pki: Pki, form: str) -> None:
    fresh_pki.write_intermediate_cas()
    async with run_node(tmp_path, fresh_pki.files(f"n1-{form}", "issuing")) as cluster:
        assert await error_code_for(cluster, fresh_pki.files(f"shop-{form}", "issuing")) == ""
        for untrusted in ("shop-sibling", "shop-sibling-alone", "shop-root"):
            assert await error_code_for(cluster, fresh_pki.files(untrusted, "issuing")) == "certificate_untrusted"
        assert await error_code_for(cluster, fresh_pki.files("shop-issuing", "sibling")) == "certificate_untrusted"


def test_nodes_trust_peers_of_their_issuing_ca_but_not_its_sibling(fresh_pki: Pki) -> None:
    fresh_pki.write_intermediate_cas()
    n1, n2 = (node_contexts(fresh_pki.files(f"{name}-issuing", "issuing"), name) for name in ("n1", "n2"))
    for side in certificates._handshake(n1.accepting, n2.dialling):
        peer_certificate = verified_certificate(side)
        assert peer_certificate is not None
        assert trust.Trust(lambda: n1.authorities).validation_error(peer_certificate, "node") is None
    untrusted = node_contexts(fresh_pki.files("n2-sibling", "root"), "n2")
    for accepting, dialling in ((n1.accepting, untrusted.dialling), (untrusted.accepting, n1.dialling)):
        with pytest.raises(ssl.SSLCertVerificationError):
            certificates._handshake(accepting, dialling)
    for name, ca in (("n1-sibling", "issuing"), ("n1-issuing-alone", "n1-issuing-alone"), ("n1-issuing-alone", "root")):
        with pytest.raises(StartupError, match="its chain must lead to a CA"):
            node_contexts(fresh_pki.files(name, ca), "n1")


def test_root_in_the_ca_file_still_limits_validity(fresh_pki: Pki) -> None:
    fresh_pki.write_intermediate_cas(root_days=2)
    key = ec.generate_private_key(ec.SECP256R1())
    without_root = authority._builder(authority._x509_name("x"), authority._x509_name("y"), key.public_key(), 9, None)
    is_ca = x509.BasicConstraints(ca=True, path_length=None)
    # This rootless CA makes OpenSSL stop every chain at the first trusted certificate.
    with (fresh_pki.path / "both.pem").open("ab") as file:
        file.write(authority._sign(without_root.add_extension(is_ca, critical=True), key, key).certificate)
    assert node_contexts(fresh_pki.files("n1-issuing", "both"), "n1").valid_until_s <= time.time() + 2 * DAY_S


def test_init_does_not_replace_the_ca_of_another_pki(fresh_pki: Pki, capsys: pytest.CaptureFixture[str]) -> None:
    fresh_pki.write_intermediate_cas()
    for suffix in ("pem", "key"):
        shutil.copy(fresh_pki.path / f"issuing.{suffix}", fresh_pki.path / f"ca.{suffix}")
    assert run(["certs", "init", "--certs", str(fresh_pki.path)]) != 0
    assert "renew it with the tool that issued it" in capsys.readouterr().err
    assert (fresh_pki.path / "ca.pem").read_text() == (fresh_pki.path / "issuing.pem").read_text()


# --- chain expiry -----------------------------------------------------------------------------------------------------


async def test_certificate_expires_with_the_earliest_in_its_chain(
    tmp_path: Path, fresh_pki: Pki, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    issue_from_intermediate(fresh_pki, days=2)
    assert run(["certs", "show", "--certs", str(fresh_pki.path), "--output", "json"]) == 0
    (details,) = (entry for entry in json.loads(capsys.readouterr().out) if entry["file"] == "n1.pem")
    assert details["ends_with"] == "middle"
    assert datetime.fromisoformat(details["valid_until"]) <= datetime.now(UTC) + timedelta(days=2)
    async with run_node(tmp_path, fresh_pki.files("n1")) as cluster, aiohttp.ClientSession() as session:
        assert DAY_S < cluster.node.certificate_expires_in_s() <= 2 * DAY_S
        assert "certificate_expires" in cluster.log.names()
        assert "certificate_expires:n1" in cluster.node.reporter.status().alarms
        async with session.get(f"http://{cluster.node.http.address}/health") as response:
            assert response.status == 200
        monkeypatch.setattr(type(cluster.node._env.clock), "wall_ms", lambda _: int(time.time() + 3 * DAY_S) * 1000)
        async with session.get(f"http://{cluster.node.http.address}/health") as response:
            assert response.status == 503
            assert "has expired" in await response.text()
