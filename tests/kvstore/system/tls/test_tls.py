"""Tests for TLS connections, mostly on a simulated network in virtual time."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any, cast

import pytest

from kvstore.cli.certs.authority import issue, new_authority
from kvstore.protocol.errors import KvError
from kvstore.system.env import Environment, SystemFiles, TcpNetwork, connect, listen
from kvstore.system.tls.certificates import node_contexts
from kvstore.system.tls.transport import HANDSHAKE_S, Acceptor, Tls
from tests.support.fakes.network import FakeNetwork, VirtualTime, run
from tests.support.fakes.pki import Pki
from tests.support.patience import until

PLAIN_RESPONSE = b"use TLS"


class End(asyncio.Protocol):
    """A protocol that records all data and events."""

    def __init__(self) -> None:
        self.stream: Any = None
        self.got = b""
        self.lost: list[Exception | None] = []
        self.pauses: list[str] = []
        self.ends = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.stream = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self.got += data

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost.append(exc)

    def eof_received(self) -> None:
        self.ends += 1

    def pause_writing(self) -> None:
        self.pauses.append("pause")

    def resume_writing(self) -> None:
        self.pauses.append("resume")


class World:
    """A simulated network with a listener at `server:1`."""

    def __init__(self, tls: Tls | None, room: int = 100) -> None:
        self.time = VirtualTime()
        self.network = FakeNetwork(self.time)
        self.accepted: list[End] = []
        self.make_end: Callable[[], End] = End
        self.refused: list[str] = []
        self.room = room
        self.listener = run(
            listen(self.env("server", tls), "server:1", self._accept, self._refuse, PLAIN_RESPONSE, lambda: self.room)
        )

    def env(self, host: str, tls: Tls | None) -> Environment:
        return Environment(self.time, random.Random(1), self.time, self.network.host(host), SystemFiles(), tls=tls)

    def _accept(self) -> End:
        self.accepted.append(self.make_end())
        return self.accepted[-1]

    def _refuse(self, peer: str, error: KvError) -> None:
        self.refused.append(error.code)

    def dial(self, tls: Tls | None) -> tuple[End, list[str]]:
        """Connect, and return the client's endpoint and a list that collects connection errors."""
        end, failed = End(), list[str]()

        def fail(error: OSError | KvError) -> None:
            failed.append(error.code if isinstance(error, KvError) else str(error))

        connect(self.env("client", tls), "server:1", lambda: end, fail, 1.0)
        self.time.advance(0.1)
        return end, failed


def test_both_ends_know_who_the_other_is(pki: Pki) -> None:
    world = World(pki.tls("n1"))
    ours, failed = world.dial(pki.tls("n2"))
    (theirs,) = world.accepted
    assert ours.stream.get_extra_info("certificate").node_names == {"n1"}
    assert theirs.stream.get_extra_info("certificate").node_names == {"n2"}
    assert theirs.stream.get_extra_info("peercert")["subject"] == ((("commonName", "n2"),),)
    assert failed == world.refused == []


def test_bytes_arrive_unchanged_and_unreadable_on_the_wire(pki: Pki) -> None:
    world = World(pki.tls("n1"))
    ours, _ = world.dial(pki.tls("n2"))
    (theirs,) = world.accepted
    seen: list[bytes] = []

    def look(here: str, there: str, data: bytes) -> bytes:
        seen.append(data)
        return data

    world.network.corrupt = look
    secret = b"the name of a customer"
    ours.stream.write(secret)
    ours.stream.writelines([b"x" * 100_000, secret])
    theirs.stream.write(b"answer")
    world.time.advance(1)
    assert theirs.got == secret + b"x" * 100_000 + secret
    assert ours.got == b"answer"
    assert secret not in b"".join(seen)


def test_a_reader_that_pauses_lets_the_writer_wait(pki: Pki) -> None:
    """The write buffer size must include all unsent bytes, because the limits for slow readers depend on it."""
    world = World(pki.tls("n1"))
    ours, _ = world.dial(pki.tls("n2"))
    (theirs,) = world.accepted
    ours.stream.set_write_buffer_limits(high=1000)
    theirs.stream.pause_reading()
    size = 2 * world.network.window_bytes
    for _ in range(4):
        ours.stream.write(bytes(size // 4))
    assert ours.stream.get_write_buffer_size() > size
    assert ours.pauses == ["pause"]
    world.time.advance(1)
    assert theirs.got == b""
    assert ours.stream.get_write_buffer_size() >= size // 2
    theirs.stream.resume_reading()
    world.time.advance(1)
    assert theirs.got == bytes(size)
    assert ours.pauses == ["pause", "resume"]
    assert ours.stream.get_write_buffer_size() == 0


@pytest.mark.parametrize("end", ["close", "abort"])
def test_the_end_of_a_connection_reaches_both_ends(pki: Pki, end: str) -> None:
    world = World(pki.tls("n1"))
    ours, _ = world.dial(pki.tls("n2"))
    (theirs,) = world.accepted
    ours.stream.write(b"last")
    getattr(ours.stream, end)()
    ours.stream.write(b"too late")
    world.time.advance(1)
    assert theirs.got == (b"last" if end == "close" else b"")
    assert len(ours.lost) == len(theirs.lost) == 1
    assert (ours.ends, theirs.ends) == (0, int(end == "close"))
    assert not world.network.streams


def test_a_connection_can_be_handed_to_another_protocol(pki: Pki) -> None:
    world = World(pki.tls("n1"))
    ours, _ = world.dial(pki.tls("n2"))
    (first,) = world.accepted
    stream, second = first.stream, End()
    assert stream.get_protocol() is first
    assert stream.is_reading()
    assert not stream.can_write_eof()  # like asyncio's own TLS transport
    ours.stream.write(b"upgrade")
    world.time.advance(1)
    stream.pause_reading()
    stream.set_protocol(second)
    ours.stream.write(b"hello")
    world.time.advance(1)
    assert (second.got, stream.is_reading()) == (b"", False)
    stream.resume_reading()
    world.time.advance(1)
    assert (first.got, second.got) == (b"upgrade", b"hello")
    ours.stream.close()
    world.time.advance(1)
    assert (first.ends, first.lost) == (0, [])
    assert (second.ends, second.lost) == (1, [None])


def test_a_protocol_with_buffers_of_its_own(pki: Pki) -> None:
    class Buffered(asyncio.BufferedProtocol):
        got, buffer = b"", bytearray(1000)

        def get_buffer(self, sizehint: int) -> bytearray:
            return self.buffer

        def buffer_updated(self, nbytes: int) -> None:
            self.got += self.buffer[:nbytes]

    world, protocol = World(pki.tls("n1")), Buffered()
    ours, _ = world.dial(pki.tls("n2"))
    world.accepted[0].stream.set_protocol(protocol)
    data = random.Random(1).randbytes(50_500)
    ours.stream.write(data)
    world.time.advance(1)
    assert protocol.got == data


def test_a_protocol_that_pauses_at_once_gets_no_bytes(pki: Pki) -> None:
    """The first data may arrive in the same packet as the end of the handshake."""

    class Patient(End):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            super().connection_made(transport)
            self.stream.pause_reading()

    world, sent = World(pki.tls("n1")), list[bytes]()

    def hold_back(here: str, there: str, data: bytes) -> bytes:
        """Deliver the client's second packet together with its third."""
        if here == "client":
            sent.append(data)
        return data if here != "client" or len(sent) == 1 else b"" if len(sent) == 2 else b"".join(sent[1:])

    world.make_end, world.network.corrupt = Patient, hold_back
    ours, _ = world.dial(pki.tls("n2"))
    assert world.accepted == []
    ours.stream.write(b"hello")
    world.time.advance(1)
    (theirs,) = world.accepted
    assert theirs.got == b""
    theirs.stream.resume_reading()
    assert theirs.got == b""
    world.time.advance(1)
    assert theirs.got == b"hello"


def test_a_protocol_that_fails_at_once_takes_no_room(pki: Pki) -> None:
    class Broken(End):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            raise ZeroDivisionError

    world = World(pki.tls("n1"), room=2)
    in_its_handshake, _ = world.dial(None)
    world.make_end = Broken
    with pytest.raises(ZeroDivisionError):
        world.dial(pki.tls("n2"))
    world.dial(None)
    assert world.refused == in_its_handshake.lost == []


@pytest.mark.parametrize(
    ("server", "client", "here", "there"),
    [
        # The (certificate, CA) of each side, then the error code that each reports.
        (("n1-expired", "ca"), ("n2", "ca"), "certificate_expired", "certificate_expired"),
        (("n1", "ca"), ("n1-expired", "ca"), "certificate_expired", "certificate_expired"),
        (("n1-early", "ca"), ("n2", "ca"), "certificate_refused", "certificate_not_valid_yet"),
        (("n1", "ca"), ("n1-early", "ca"), "certificate_not_valid_yet", "certificate_refused"),
        (("n1", "ca"), ("n1-stranger", "stranger"), "certificate_untrusted", "certificate_untrusted"),
    ],
)
def test_both_ends_say_what_is_wrong_with_a_certificate(
    pki: Pki, server: tuple[str, str], client: tuple[str, str], here: str, there: str
) -> None:
    world = World(pki.tls(*server))
    ours, failed = world.dial(pki.tls(*client))
    told = failed or [error.code for error in ours.lost if isinstance(error, KvError)]
    assert (world.refused, told) == ([here], [there])
    assert world.accepted == []
    world.time.advance(HANDSHAKE_S)
    assert not world.network.streams


def test_an_expired_authority_is_not_taken_for_an_expired_certificate(pki: Pki) -> None:
    """Renewing the certificate would not help, because nothing signed by this CA is valid."""
    old = new_authority(days=30, now=datetime.now(UTC) - timedelta(days=60))
    pki.write("old-ca", old)
    pki.write("n1-of-old-ca", issue(old, "n1", []))
    tls = pki.tls("n1-of-old-ca", "old-ca")
    world, errors = World(tls), list[object]()
    connect(world.env("client", tls), "server:1", End, errors.append, 1.0)
    world.time.advance(0.1)
    assert "renew it with `kvstore certs init`" in str(errors)


def test_someone_without_tls_is_told_so(pki: Pki) -> None:
    world = World(pki.tls("n1"))
    ours, _ = world.dial(None)
    ours.stream.write(b"\0\0\0\x05hello")
    world.time.advance(1)
    assert ours.got == PLAIN_RESPONSE
    assert world.refused == ["tls_required"]
    assert world.accepted == []
    assert not world.network.streams


def test_a_port_without_tls_is_noticed(pki: Pki) -> None:
    world = World(None)
    ours, failed = world.dial(pki.tls("n1"))
    (theirs,) = world.accepted
    theirs.stream.write(b"\0\0\0\x05what?")
    world.time.advance(1)
    assert failed == ["tls_not_offered"]
    assert ours.stream is None


def test_a_listener_can_accept_both(pki: Pki) -> None:
    world = World(pki.tls("n1", accepts_plain=True))
    plain, _ = world.dial(None)
    plain.stream.write(b"plain")
    encrypted, _ = world.dial(pki.tls("n2"))
    encrypted.stream.write(b"encrypted")
    world.time.advance(1)
    assert sorted(end.got for end in world.accepted) == [b"encrypted", b"plain"]
    for end in world.accepted:
        end.stream.write(b"answer")
    world.time.advance(1)
    assert plain.got == encrypted.got == b"answer"
    assert [end.stream.get_extra_info("peercert") is not None for end in world.accepted] == [False, True]


def test_handshakes_that_never_end(pki: Pki) -> None:
    world = World(pki.tls("n1"), room=3)
    silent = [world.dial(None)[0] for _ in range(5)]
    assert [len(end.lost) for end in silent] == [1, 1, 0, 0, 0]
    assert world.refused == ["overloaded"] * 2
    ours, _ = world.dial(pki.tls("n2"))
    assert ours.stream is not None
    silent[-1].stream.write(b"\x16\x03")  # starts a handshake and then stalls
    world.time.advance(HANDSHAKE_S)
    assert all(end.lost for end in silent)
    assert world.refused == [*["overloaded"] * 3, "timeout", "timeout"]
    assert not ours.lost


async def test_many_connections_in_one_turn_of_the_loop(pki: Pki) -> None:
    """This happens when many connections arrive in one loop iteration."""
    loop, refused = asyncio.get_running_loop(), list[str]()
    files = pki.files("n1")
    context = node_contexts(files, "n1").accepting
    acceptor = Acceptor(
        lambda: context, files, End, loop.call_later, lambda _, error: refused.append(error.code), b"", lambda: 1
    )
    first, second = acceptor.accept(), acceptor.accept()
    network = FakeNetwork(VirtualTime())
    run(network.host("server").listen("server:1", lambda: first))
    caller = End()
    network.host("client").connect("server:1", lambda: caller, cast(Any, None), 1.0)
    network.time.advance(1.0)
    assert caller.lost
    assert refused == ["overloaded"]
    second.connection_lost(None)


def test_a_port_scan_is_not_reported(pki: Pki) -> None:
    world = World(pki.tls("n1"))
    world.dial(None)[0].stream.close()
    world.time.advance(1)
    assert world.refused == []


def test_a_server_that_never_answers(pki: Pki) -> None:
    world = World(None)
    _, failed = world.dial(pki.tls("n2"))
    assert failed == []
    world.time.advance(HANDSHAKE_S)
    assert failed == ["timeout"]


def test_a_listener_that_closes_ends_its_handshakes(pki: Pki) -> None:
    world = World(pki.tls("n1"))
    silent, _ = world.dial(None)
    world.listener.close()
    world.time.advance(0.1)
    assert silent.lost
    assert world.refused == []


def test_bytes_that_were_changed_on_their_way_end_the_connection(pki: Pki) -> None:
    world = World(pki.tls("n1"))
    ours, _ = world.dial(pki.tls("n2"))
    (theirs,) = world.accepted
    world.network.corrupt = lambda here, there, data: data[:-1] + bytes([data[-1] ^ 1])
    ours.stream.write(b"hello")
    world.time.advance(1)
    assert theirs.got == b""
    assert [cast(KvError, error).code for error in theirs.lost] == ["tls_failed"]


async def test_on_real_sockets(pki: Pki) -> None:
    loop = asyncio.get_running_loop()
    accepted, refused, failed = list[End](), list[str](), list[str]()

    def env(tls: Tls | None) -> Environment:
        scheduler = cast(Any, loop)
        return Environment(VirtualTime(), random.Random(1), scheduler, TcpNetwork(loop), SystemFiles(), tls=tls)

    def accept() -> End:
        accepted.append(End())
        return accepted[-1]

    def dial(tls: Tls | None) -> End:
        end = End()
        connect(env(tls), listener.address, lambda: end, lambda error: failed.append(str(error)), 10)
        return end

    listener = await listen(
        env(pki.tls("n1")),
        "127.0.0.1:0",
        accept,
        lambda _, error: refused.append(error.code),
        PLAIN_RESPONSE,
        lambda: 9,
    )
    ours, plain, stranger = dial(pki.tls("n2")), dial(None), dial(pki.tls("n1-stranger", "stranger"))
    await until(lambda: ours.stream and plain.stream)
    plain.stream.write(b"\0\0\0\x05hello")
    size = 5_000_000
    ours.stream.write(bytes(size))
    await until(lambda: accepted and len(accepted[0].got) == size)
    accepted[0].stream.writelines([b"thank ", b"you"])
    await until(lambda: ours.got == b"thank you")
    # The listener may notice a closed connection later than the client does.
    await until(lambda: plain.lost and (failed or stranger.lost) and len(refused) == 2)
    assert plain.got == PLAIN_RESPONSE
    assert sorted(refused) == ["certificate_untrusted", "tls_required"]
    ours.stream.close()
    await until(lambda: ours.lost and accepted[0].lost)
    listener.close()
