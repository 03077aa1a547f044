"""Fuzzes client requests, peer messages, TLS, certificates and URLs. Malformed input may affect only its sender.

A failing case prints its seed last. Replay it with `python -m tests.campaigns.security requests --seed 123`.
"""

from __future__ import annotations

import asyncio
import base64
import shutil
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Final, Protocol

import msgspec
import pytest
from msgspec import Raw

from kvstore.cli.certs.commands import read_certificate
from kvstore.client.transport.url import parse_cluster
from kvstore.protocol import codec, model
from kvstore.protocol.addresses import split_address
from kvstore.protocol.errors import StartupError
from kvstore.protocol.intents import IntentRequest
from kvstore.raft.wire import messages
from kvstore.raft.wire.connection import Hello, Identity, Purpose
from kvstore.system.tls.certificates import CertificateFiles, node_contexts
from kvstore.system.tls.transport import HANDSHAKE_S
from tests.campaigns.security.effort import effort_of
from tests.campaigns.security.malformed import damaged, value_of
from tests.kvstore.raft.wire import test_transport
from tests.kvstore.system.tls import test_tls
from tests.support.fakes.pki import Pki
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import HELLO_FRAME, Cluster

# A typical case takes a few milliseconds.
CASE_S: Final = 2.0


class Cases(Protocol):
    def __call__(self, few: int) -> Iterator[Random]: ...


@pytest.fixture
def cases(request: pytest.FixtureRequest) -> Cases:
    """Provide `cases(n)`, which yields a random generator for at least `n` cases and limits the CPU time of each."""

    def made(few: int) -> Iterator[Random]:
        count = 0
        for seed, chance in effort_of(request.config).cases(few):
            count += 1
            print(f"case --seed {seed}")  # pytest shows it if the case fails
            began_s = time.process_time()
            yield chance
            assert time.process_time() - began_s < CASE_S, f"seed {seed} used too much CPU time"
        request.node.user_properties.append(("tried", f"{count:,} cases"))

    return made


# --- clients ----------------------------------------------------------------------------------------------------------

WRITES, READS, MESSAGES = map(msgspec.inspect.type_info, (model.Mutation, model.Read, messages.Message))
INTENTS = msgspec.inspect.type_info(IntentRequest)
LAST_ID: Final = 1_000_000


def frame_of(number: int, chance: Random) -> codec.ClientFrame:
    """Return a random and possibly invalid request. Membership changes are excluded."""
    match chance.randrange(7):
        case 0:
            level, revision = chance.choice((0, 0, 1, 9)), chance.choice((0, 0, 1, 2**63))
            return codec.Read(number, level, revision, Raw(codec.encode_request(value_of(READS, chance))))
        case 1:
            return codec.Watch(number, b"a", chance.choice((None, b"", b"b")), 0, True, True, True, False, 2**20)
        case 2:
            return codec.WatchCredit(chance.randrange(1, 30), chance.choice((0, -1, 2**63)))
        case 3:
            return codec.Intent(number, Raw(codec.encode_request(value_of(INTENTS, chance))))
    session, seq = chance.choice((0, 0, 1, -1, 2**63)), chance.randrange(1, 9)
    request = value_of(WRITES, chance)
    if isinstance(request, model.RevokeCertificates):  # the fuzzer is an admin, and could lock out a node
        request = msgspec.structs.replace(request, name=request.name.upper())
    write = codec.Write(number, session, seq, 1, Raw(codec.encode_request(request)))
    return codec.Relayed(write, chance.choice(("", "", "nowhere"))) if chance.random() < 0.3 else write


def stream_of(chance: Random) -> bytes:
    """Return random frames, some of them mutated, followed by a status request."""
    frames = [HELLO_FRAME]
    for number in range(2, 30):
        body = codec.encode_frame(frame_of(number, chance))[4:]
        if chance.random() < 0.05:
            body = damaged(body, chance)
        frames.append(len(body).to_bytes(4, "big") + body)
    return b"".join([*frames, codec.encode_frame(codec.StatusRequest(LAST_ID))])


async def test_requests(tls_cluster: Cluster, cases: Cases) -> None:
    """The node must either respond or close the connection."""
    async with tls_cluster.client() as kv:
        # The fuzzer may create an access key, after which every client needs one.
        await kv.access_add("shop", admin=True, certificate=True)
        for number, chance in enumerate(cases(15)):
            name = chance.choice(list(tls_cluster.nodes))
            async with asyncio.timeout(PATIENCE_S):
                response = await tls_cluster.exchange(name, stream_of(chance), LAST_ID, 2 * PATIENCE_S)
            assert response is None or isinstance(response, codec.StatusAnswer | codec.Failure)
            # Use one transaction, because a fuzzed request may still be in flight and delete every record.
            written = model.Put(b"honest", b"%d" % number), model.Range(b"honest")
            (found,) = (await kv.txn(success=written)).ranges
            assert [record.value for record in found.records] == [b"%d" % number]
    assert all(node.running for node in tls_cluster.nodes.values())
    await tls_cluster.converged()


# --- nodes ------------------------------------------------------------------------------------------------------------


def peer_frame(kind: int, body: bytes) -> bytes:
    return struct.pack(">IB", len(body), kind) + body


def test_messages_of_nodes(cases: Cases) -> None:
    """The attacker claims to be n2."""
    hello = msgspec.msgpack.encode(Hello(Identity("c", "n2", "id-n2"), "n1", Purpose.MESSAGES))
    for chance in cases(150):
        world = test_transport.World()
        (node,) = world.add("n1")
        greeting = peer_frame(2, test_transport.PREFIX + hello)
        if chance.random() < 0.5:
            greeting = damaged(greeting, chance)
        bodies = [messages.encode(value_of(MESSAGES, chance)) for _ in range(5)]
        sent = b"".join(peer_frame(0, damaged(body, chance) if chance.random() < 0.5 else body) for body in bodies)
        test_transport.RawClient(world, "n1", greeting + sent)
        world.time.advance(1.0)
        for _, body in node.bodies:
            with suppress(messages.MalformedMessage):
                messages.decode(body)
        node.transport.stop()
        world.time.advance(5.0)
        assert not world.network.streams


def test_tls_handshakes(pki: Pki, cases: Cases) -> None:
    for chance in cases(20):
        world = test_tls.World(pki.tls("n1"))
        passed, spoilt = 0, chance.randrange(8)

        def spoil(_here: str, _there: str, data: bytes, chance: Random = chance, spoilt: int = spoilt) -> bytes:
            nonlocal passed
            passed += 1
            return damaged(data, chance) or b"\0" if passed == spoilt + 1 else data

        world.network.corrupt = spoil
        ours, _ = world.dial(pki.tls("n2"))
        if ours.stream is not None:
            ours.stream.write(b"hello")
        world.time.advance(HANDSHAKE_S + 1)
        assert all(b"hello".startswith(theirs.received) for theirs in world.accepted)
        assert ours.received == b""
        world.network.corrupt = lambda _here, _there, data: data
        honest, _ = world.dial(pki.tls("n2"))
        assert honest.stream is not None


# --- certificates and URLs --------------------------------------------------------------------------------------------


def test_certificates(pki: Pki, tmp_path: Path, cases: Cases) -> None:
    names = ("ca.pem", "n1.pem", "n1.key")
    files = CertificateFiles(*(str(tmp_path / name) for name in names))
    for chance in cases(25):
        for name in names:
            shutil.copy2(pki.path / name, tmp_path / name)
        broken = tmp_path / chance.choice(names)
        broken.write_bytes(damaged_pem(broken.read_bytes(), chance))
        for use in (lambda: node_contexts(files, "n1"), lambda: read_certificate(tmp_path / "n1.pem")):
            refusal = refusal_of(use, StartupError)
            assert str(tmp_path) in refusal or not refusal


def damaged_pem(pem: bytes, chance: Random) -> bytes:
    """Mutate either the PEM text or the DER bytes that it encodes."""
    if chance.random() < 0.3:
        return damaged(pem, chance)
    first, *lines, last = pem.splitlines(keepends=True)
    return first + base64.encodebytes(damaged(base64.b64decode(b"".join(lines)), chance)) + last


def test_urls(cases: Cases) -> None:
    hosts = ("10.0.0.1:7421", "[::1]:2", "h", "h:0", "h:99999", "", ",", "[" * 5000, "a b:1", "ß:1", "%00:1")
    parameters = ("ca=ca.pem", "ca=", "key", "certificate=a&key=b", "server_name=n1", "x=1", "&&", "ca=a&ca=b", "=")
    for chance in cases(2000):
        secret = chance.choice(("", "shop:hush@", "hush@", ":hush@", "shop:hush:hush@", "a@b:hush@"))
        text = chance.choice(("kvstore://", "", "http://", "kvstore:", "KVSTORE://", "kvstore://kvstore://")) + secret
        text += ",".join(chance.choices(hosts, k=chance.choice((1, 1, 2, 100))))
        text += chance.choice(("", "/", "?", "?" + "&".join(chance.choices(parameters, k=2)), "#a", "/b?ca=c"))

        def use(text: str = text) -> None:
            for address in parse_cluster(text).addresses:
                split_address(address)

        assert "hush" not in refusal_of(use, ValueError)


def refusal_of(use: Callable[[], object], kind: type[Exception]) -> str:
    """Return the message of the `error_type` that `function` raises, or "" if it succeeds."""
    try:
        use()
    except kind as error:
        return str(error)
    return ""
