"""Tests for TLS connections, mostly on a simulated network in virtual time."""

from __future__ import annotations

import asyncio
import random
from datetime import UTC, datetime, timedelta
from typing import Any, cast

import pytest

from bench.rig.patience import until
from kvstore.cli.certs.authority import issue, new_authority
from kvstore.protocol.errors import KvError
from kvstore.system.env import Environment, SystemFiles, TcpNetwork, connect, listen
from kvstore.system.tls.certificates import node_contexts
from kvstore.system.tls.transport import HANDSHAKE_TIMEOUT_S, Acceptor, Tls
from tests.kvstore.system.tls.endpoints import PLAIN_RESPONSE, Endpoint, TlsWorld
from tests.support.fakes.network import FakeNetwork, VirtualTime, run
from tests.support.fakes.pki import Pki


def connect_pair(pki: Pki) -> tuple[TlsWorld, Endpoint, Endpoint]:
    world = TlsWorld(pki.tls("n1"))
    client, _ = world.dial(pki.tls("n2"))
    (server,) = world.accepted
    return world, client, server


def test_both_ends_see_the_peer_certificate(pki: Pki) -> None:
    world = TlsWorld(pki.tls("n1"))
    client, errors = world.dial(pki.tls("n2"))
    (server,) = world.accepted
    assert client.stream.get_extra_info("certificate").node_names == {"n1"}
    assert server.stream.get_extra_info("certificate").node_names == {"n2"}
    assert server.stream.get_extra_info("peercert")["subject"] == ((("commonName", "n2"),),)
    assert errors == world.rejections == []


def test_data_arrives_intact_and_is_encrypted_on_the_wire(pki: Pki) -> None:
    world, client, server = connect_pair(pki)
    packets: list[bytes] = []

    def capture(source: str, target: str, data: bytes) -> bytes:
        packets.append(data)
        return data

    world.network.corrupt = capture
    secret = b"the name of a customer"
    client.stream.write(secret)
    client.stream.writelines([b"x" * 100_000, secret])
    server.stream.write(b"answer")
    world.time.advance(1)
    assert server.received == secret + b"x" * 100_000 + secret
    assert client.received == b"answer"
    assert secret not in b"".join(packets)


def test_paused_reader_applies_backpressure_to_the_writer(pki: Pki) -> None:
    """The write buffer size must include all unsent bytes, because the limits for slow readers depend on it."""
    world, client, server = connect_pair(pki)
    client.stream.set_write_buffer_limits(high=1000)
    server.stream.pause_reading()
    size = 2 * world.network.window_bytes
    for _ in range(4):
        client.stream.write(bytes(size // 4))
    assert client.stream.get_write_buffer_size() > size
    assert client.flow_control_events == ["pause"]
    world.time.advance(1)
    assert server.received == b""
    assert client.stream.get_write_buffer_size() >= size // 2
    server.stream.resume_reading()
    world.time.advance(1)
    assert server.received == bytes(size)
    assert client.flow_control_events == ["pause", "resume"]
    assert client.stream.get_write_buffer_size() == 0


@pytest.mark.parametrize("method", ["close", "abort"])
def test_close_and_abort_are_seen_by_both_ends(pki: Pki, method: str) -> None:
    world, client, server = connect_pair(pki)
    client.stream.write(b"last")
    getattr(client.stream, method)()
    client.stream.write(b"too late")
    world.time.advance(1)
    assert server.received == (b"last" if method == "close" else b"")
    assert len(client.disconnects) == len(server.disconnects) == 1
    assert (client.eof_count, server.eof_count) == (0, int(method == "close"))
    assert not world.network.streams


def test_connection_can_be_handed_to_another_protocol(pki: Pki) -> None:
    world, client, first = connect_pair(pki)
    stream = first.stream
    second = Endpoint()
    assert stream.get_protocol() is first
    assert stream.is_reading()
    assert not stream.can_write_eof()  # like asyncio's own TLS transport
    client.stream.write(b"upgrade")
    world.time.advance(1)
    stream.pause_reading()
    stream.set_protocol(second)
    client.stream.write(b"hello")
    world.time.advance(1)
    assert (second.received, stream.is_reading()) == (b"", False)
    stream.resume_reading()
    world.time.advance(1)
    assert (first.received, second.received) == (b"upgrade", b"hello")
    client.stream.close()
    world.time.advance(1)
    assert (first.eof_count, first.disconnects) == (0, [])
    assert (second.eof_count, second.disconnects) == (1, [None])


def test_buffered_protocol_is_supported(pki: Pki) -> None:
    class Buffered(asyncio.BufferedProtocol):
        received, buffer = b"", bytearray(1000)

        def get_buffer(self, sizehint: int) -> bytearray:
            return self.buffer

        def buffer_updated(self, nbytes: int) -> None:
            self.received += self.buffer[:nbytes]

    world = TlsWorld(pki.tls("n1"))
    protocol = Buffered()
    client, _ = world.dial(pki.tls("n2"))
    world.accepted[0].stream.set_protocol(protocol)
    data = random.Random(1).randbytes(50_500)
    client.stream.write(data)
    world.time.advance(1)
    assert protocol.received == data


def test_protocol_that_pauses_on_connect_receives_no_data(pki: Pki) -> None:
    """The first data may arrive in the same packet as the end of the handshake."""

    class PausedEndpoint(Endpoint):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            super().connection_made(transport)
            self.stream.pause_reading()

    world = TlsWorld(pki.tls("n1"))
    sent = list[bytes]()

    def hold_back(source: str, target: str, data: bytes) -> bytes:
        """Deliver the client's second packet together with its third."""
        if source != "client":
            return data
        sent.append(data)
        if len(sent) == 1:
            return data
        return b"" if len(sent) == 2 else b"".join(sent[1:])

    world.endpoint_factory = PausedEndpoint
    world.network.corrupt = hold_back
    client, _ = world.dial(pki.tls("n2"))
    assert world.accepted == []
    client.stream.write(b"hello")
    world.time.advance(1)
    (server,) = world.accepted
    assert server.received == b""
    server.stream.resume_reading()
    assert server.received == b""
    world.time.advance(1)
    assert server.received == b"hello"


def test_protocol_that_fails_on_connect_releases_its_slot(pki: Pki) -> None:
    class FailingEndpoint(Endpoint):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            raise ZeroDivisionError

    world = TlsWorld(pki.tls("n1"), capacity=2)
    handshaking, _ = world.dial(None)
    world.endpoint_factory = FailingEndpoint
    with pytest.raises(ZeroDivisionError):
        world.dial(pki.tls("n2"))
    world.dial(None)
    assert world.rejections == handshaking.disconnects == []


@pytest.mark.parametrize(
    ("server_tls", "client_tls", "server_code", "client_code"),
    [
        # The (certificate, CA) of each side, then the error code that each reports.
        (("n1-expired", "ca"), ("n2", "ca"), "certificate_expired", "certificate_expired"),
        (("n1", "ca"), ("n1-expired", "ca"), "certificate_expired", "certificate_expired"),
        (("n1-early", "ca"), ("n2", "ca"), "certificate_refused", "certificate_not_valid_yet"),
        (("n1", "ca"), ("n1-early", "ca"), "certificate_not_valid_yet", "certificate_refused"),
        (("n1", "ca"), ("n1-stranger", "stranger"), "certificate_untrusted", "certificate_untrusted"),
    ],
)
def test_both_ends_report_why_a_certificate_is_invalid(
    pki: Pki, server_tls: tuple[str, str], client_tls: tuple[str, str], server_code: str, client_code: str
) -> None:
    world = TlsWorld(pki.tls(*server_tls))
    client, errors = world.dial(pki.tls(*client_tls))
    client_errors = errors or [error.code for error in client.disconnects if isinstance(error, KvError)]
    assert (world.rejections, client_errors) == ([server_code], [client_code])
    assert world.accepted == []
    world.time.advance(HANDSHAKE_TIMEOUT_S)
    assert not world.network.streams


def test_expired_ca_is_distinguished_from_expired_certificate(pki: Pki) -> None:
    """Renewing the certificate would not help, because nothing signed by this CA is valid."""
    expired_ca = new_authority(days=30, now=datetime.now(UTC) - timedelta(days=60))
    pki.write("old-ca", expired_ca)
    pki.write("n1-of-old-ca", issue(expired_ca, "n1", []))
    tls = pki.tls("n1-of-old-ca", "old-ca")
    world = TlsWorld(tls)
    errors = list[object]()
    connect(world.env("client", tls), "server:1", Endpoint, errors.append, 1.0)
    world.time.advance(0.1)
    assert "renew it with `kvstore certs init`" in str(errors)


def test_plaintext_client_is_told_to_use_tls(pki: Pki) -> None:
    world = TlsWorld(pki.tls("n1"))
    client, _ = world.dial(None)
    client.stream.write(b"\0\0\0\x05hello")
    world.time.advance(1)
    assert client.received == PLAIN_RESPONSE
    assert world.rejections == ["tls_required"]
    assert world.accepted == []
    assert not world.network.streams


def test_tls_client_detects_a_plaintext_server(pki: Pki) -> None:
    world = TlsWorld(None)
    client, errors = world.dial(pki.tls("n1"))
    (server,) = world.accepted
    server.stream.write(b"\0\0\0\x05what?")
    world.time.advance(1)
    assert errors == ["tls_not_offered"]
    assert client.stream is None


def test_listener_can_accept_both_tls_and_plaintext(pki: Pki) -> None:
    world = TlsWorld(pki.tls("n1", accepts_plain=True))
    plain, _ = world.dial(None)
    plain.stream.write(b"plain")
    encrypted, _ = world.dial(pki.tls("n2"))
    encrypted.stream.write(b"encrypted")
    world.time.advance(1)
    assert sorted(end.received for end in world.accepted) == [b"encrypted", b"plain"]
    for end in world.accepted:
        end.stream.write(b"answer")
    world.time.advance(1)
    assert plain.received == encrypted.received == b"answer"
    assert [end.stream.get_extra_info("peercert") is not None for end in world.accepted] == [False, True]


def test_stalled_handshakes_are_limited_in_number_and_duration(pki: Pki) -> None:
    world = TlsWorld(pki.tls("n1"), capacity=3)
    stalled = [world.dial(None)[0] for _ in range(5)]
    assert [len(end.disconnects) for end in stalled] == [1, 1, 0, 0, 0]
    assert world.rejections == ["overloaded"] * 2
    client, _ = world.dial(pki.tls("n2"))
    assert client.stream is not None
    stalled[-1].stream.write(b"\x16\x03")  # starts a handshake and then stalls
    world.time.advance(HANDSHAKE_TIMEOUT_S)
    assert all(end.disconnects for end in stalled)
    assert world.rejections == [*["overloaded"] * 3, "timeout", "timeout"]
    assert not client.disconnects


async def test_connection_can_be_evicted_before_its_transport_exists(pki: Pki) -> None:
    """This happens when many connections arrive in one loop iteration."""
    loop = asyncio.get_running_loop()
    rejections = list[str]()
    files = pki.files("n1")
    context = node_contexts(files, "n1").accepting
    acceptor = Acceptor(
        lambda: context,
        files,
        Endpoint,
        loop.call_later,
        lambda _, error: rejections.append(error.code),
        b"",
        lambda: 1,
    )
    first = acceptor.accept()
    second = acceptor.accept()
    network = FakeNetwork(VirtualTime())
    run(network.host("server").listen("server:1", lambda: first))
    caller = Endpoint()
    network.host("client").connect("server:1", lambda: caller, cast(Any, None), 1.0)
    network.time.advance(1.0)
    assert caller.disconnects
    assert rejections == ["overloaded"]
    second.connection_lost(None)


def test_port_scan_is_not_reported(pki: Pki) -> None:
    world = TlsWorld(pki.tls("n1"))
    world.dial(None)[0].stream.close()
    world.time.advance(1)
    assert world.rejections == []


def test_handshake_with_an_unresponsive_server_times_out(pki: Pki) -> None:
    world = TlsWorld(None)
    _, errors = world.dial(pki.tls("n2"))
    assert errors == []
    world.time.advance(HANDSHAKE_TIMEOUT_S)
    assert errors == ["timeout"]


def test_closing_a_listener_aborts_pending_handshakes(pki: Pki) -> None:
    world = TlsWorld(pki.tls("n1"))
    stalled, _ = world.dial(None)
    world.listener.close()
    world.time.advance(0.1)
    assert stalled.disconnects
    assert world.rejections == []


def test_tampered_data_closes_the_connection(pki: Pki) -> None:
    world, client, server = connect_pair(pki)
    world.network.corrupt = lambda source, target, data: data[:-1] + bytes([data[-1] ^ 1])
    client.stream.write(b"hello")
    world.time.advance(1)
    assert server.received == b""
    assert [cast(KvError, error).code for error in server.disconnects] == ["tls_failed"]


async def test_tls_works_on_real_sockets(pki: Pki) -> None:
    loop = asyncio.get_running_loop()
    accepted = list[Endpoint]()
    rejections = list[str]()
    errors = list[str]()

    def env(tls: Tls | None) -> Environment:
        scheduler = cast(Any, loop)
        return Environment(VirtualTime(), random.Random(1), scheduler, TcpNetwork(loop), SystemFiles(), tls=tls)

    def accept() -> Endpoint:
        accepted.append(Endpoint())
        return accepted[-1]

    def dial(tls: Tls | None) -> Endpoint:
        end = Endpoint()
        connect(env(tls), listener.address, lambda: end, lambda error: errors.append(str(error)), 10)
        return end

    listener = await listen(
        env(pki.tls("n1")),
        "127.0.0.1:0",
        accept,
        lambda _, error: rejections.append(error.code),
        PLAIN_RESPONSE,
        lambda: 9,
    )
    client = dial(pki.tls("n2"))
    plain = dial(None)
    untrusted = dial(pki.tls("n1-stranger", "stranger"))
    await until(lambda: client.stream and plain.stream)
    plain.stream.write(b"\0\0\0\x05hello")
    size = 5_000_000
    client.stream.write(bytes(size))
    await until(lambda: accepted and len(accepted[0].received) == size)
    accepted[0].stream.writelines([b"thank ", b"you"])
    await until(lambda: client.received == b"thank you")
    # The listener may notice a closed connection later than the client does.
    await until(lambda: plain.disconnects and (errors or untrusted.disconnects) and len(rejections) == 2)
    assert plain.received == PLAIN_RESPONSE
    assert sorted(rejections) == ["certificate_untrusted", "tls_required"]
    client.stream.close()
    await until(lambda: client.disconnects and accepted[0].disconnects)
    listener.close()
