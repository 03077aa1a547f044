"""Fuzzes client requests, peer messages, TLS, certificates and URLs.

Malformed input must not affect other clients. After a failure, replay the last seed that was printed, for example with
`python -m tests.campaigns.security requests --seed 123`.
"""

from __future__ import annotations

import asyncio
import base64
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Final, Protocol

import msgspec
import pytest
from msgspec import Raw

from bench.rig.cluster import HELLO_FRAME, Cluster
from bench.rig.patience import PATIENCE_S
from kvstore.cli.certs.commands import read_certificate
from kvstore.client.transport.url import parse_cluster
from kvstore.protocol import codec, model
from kvstore.protocol.addresses import split_address
from kvstore.protocol.errors import StartupError
from kvstore.protocol.intents import IntentRequest
from kvstore.raft.wire import messages
from kvstore.raft.wire.connection import Hello, Identity, Purpose
from kvstore.system.tls.certificates import CertificateFiles, node_contexts
from kvstore.system.tls.transport import HANDSHAKE_TIMEOUT_S
from tests.campaigns.security.malformed import mutate, random_value
from tests.campaigns.security.run_options import get_run_options
from tests.kvstore.raft.wire.peers import PREFIX, RawClient, World, peer_frame
from tests.kvstore.system.tls.endpoints import TlsWorld
from tests.support.fakes.pki import Pki

# A typical case takes a few milliseconds.
CASE_CPU_MAX_S: Final = 2.0


class Cases(Protocol):
    def __call__(self, minimum: int) -> Iterator[Random]: ...


@pytest.fixture
def cases(request: pytest.FixtureRequest) -> Cases:
    """Provide `cases(n)`, which yields at least `n` seeded RNGs and checks each case's CPU time."""

    def generate(minimum: int) -> Iterator[Random]:
        count = 0
        for seed, rng in get_run_options(request.config).cases(minimum):
            count += 1
            print(f"case --seed {seed}")  # pytest shows it if the case fails
            started_at = time.process_time()
            yield rng
            assert time.process_time() - started_at < CASE_CPU_MAX_S, f"seed {seed} used too much CPU time"
        request.node.user_properties.append(("tried", f"{count:,} cases"))

    return generate


WRITES, READS, MESSAGES = map(msgspec.inspect.type_info, (model.Mutation, model.Read, messages.Message))
INTENTS = msgspec.inspect.type_info(IntentRequest)
LAST_ID: Final = 1_000_000


def random_frame(number: int, rng: Random) -> codec.ClientFrame:
    """Return a random and possibly invalid request. Membership changes are excluded."""
    match rng.randrange(7):
        case 0:
            level = rng.choice((0, 0, 1, 9))
            revision = rng.choice((0, 0, 1, 2**63))
            return codec.Read(number, level, revision, Raw(codec.encode_request(random_value(READS, rng))))
        case 1:
            return codec.Watch(number, b"a", rng.choice((None, b"", b"b")), 0, True, True, True, False, 2**20)
        case 2:
            return codec.WatchCredit(rng.randrange(1, 30), rng.choice((0, -1, 2**63)))
        case 3:
            return codec.Intent(number, Raw(codec.encode_request(random_value(INTENTS, rng))))
    session = rng.choice((0, 0, 1, -1, 2**63))
    seq = rng.randrange(1, 9)
    request = random_value(WRITES, rng)
    if isinstance(request, model.RevokeCertificates):  # the fuzzer is an admin, and could lock out a node
        request = msgspec.structs.replace(request, name=request.name.upper())
    write = codec.Write(number, session, seq, 1, Raw(codec.encode_request(request)))
    return codec.Relayed(write, rng.choice(("", "", "nowhere"))) if rng.random() < 0.3 else write


def random_stream(rng: Random) -> bytes:
    """Return random frames, some of them mutated, followed by a status request."""
    frames = [HELLO_FRAME]
    for number in range(2, 30):
        body = codec.encode_frame(random_frame(number, rng))[4:]
        if rng.random() < 0.05:
            body = mutate(body, rng)
        frames.append(len(body).to_bytes(4, "big") + body)
    return b"".join([*frames, codec.encode_frame(codec.StatusRequest(LAST_ID))])


async def test_malformed_requests_do_not_crash_or_diverge_nodes(tls_cluster: Cluster, cases: Cases) -> None:
    """The node must either respond or close the connection."""
    async with tls_cluster.client() as kv:
        # The fuzzer may create an access key, after which every client needs one.
        await kv.access_add("shop", admin=True, certificate=True)
    async with tls_cluster.client() as kv:  # the first key ends the session and connections of the client above
        for number, rng in enumerate(cases(15)):
            name = rng.choice(list(tls_cluster.nodes))
            async with asyncio.timeout(PATIENCE_S):
                response = await tls_cluster.exchange(name, random_stream(rng), LAST_ID, 2 * PATIENCE_S)
            assert response is None or isinstance(response, codec.StatusAnswer | codec.Failure)
            # Use one transaction, because a fuzzed request may still be in flight and delete every record.
            operations = model.Put(b"honest", b"%d" % number), model.Range(b"honest")
            (result,) = (await kv.txn(success=operations)).ranges
            assert [record.value for record in result.records] == [b"%d" % number]
    assert all(node.running for node in tls_cluster.nodes.values())
    await tls_cluster.converged()


def test_malformed_peer_messages_are_decoded_or_rejected(cases: Cases) -> None:
    """The attacker claims to be n2."""
    hello = msgspec.msgpack.encode(Hello(Identity("c", "n2", "id-n2"), "n1", Purpose.MESSAGES))
    for rng in cases(150):
        world = World()
        (node,) = world.add("n1")
        handshake = peer_frame(2, PREFIX + hello)
        if rng.random() < 0.5:
            handshake = mutate(handshake, rng)
        bodies = [messages.encode(random_value(MESSAGES, rng)) for _ in range(5)]
        frames = b"".join(peer_frame(0, mutate(body, rng) if rng.random() < 0.5 else body) for body in bodies)
        RawClient(world, "n1", handshake + frames)
        world.time.advance(1.0)
        for _, body in node.bodies:
            with suppress(messages.MalformedMessage):
                messages.decode(body)
        node.transport.stop()
        world.time.advance(5.0)
        assert not world.network.streams


def test_tampered_tls_handshake_never_delivers_forged_data(pki: Pki, cases: Cases) -> None:
    for rng in cases(20):
        world = TlsWorld(pki.tls("n1"))
        chunk_count, target_chunk = 0, rng.randrange(8)

        def corrupt(
            _source: str, _dest: str, data: bytes, rng: Random = rng, target_chunk: int = target_chunk
        ) -> bytes:
            nonlocal chunk_count
            chunk_count += 1
            return mutate(data, rng) or b"\0" if chunk_count == target_chunk + 1 else data

        world.network.corrupt = corrupt
        client, _ = world.dial(pki.tls("n2"))
        if client.stream is not None:
            client.stream.write(b"hello")
        world.time.advance(HANDSHAKE_TIMEOUT_S + 1)
        assert all(b"hello".startswith(server.received) for server in world.accepted)
        assert client.received == b""
        world.network.corrupt = lambda _source, _dest, data: data
        honest_client, _ = world.dial(pki.tls("n2"))
        assert honest_client.stream is not None


def test_corrupt_certificate_error_includes_path(pki: Pki, tmp_path: Path, cases: Cases) -> None:
    names = ("ca.pem", "n1.pem", "n1.key")
    files = CertificateFiles(*(str(tmp_path / name) for name in names))
    for rng in cases(25):
        for name in names:
            shutil.copy2(pki.path / name, tmp_path / name)
        damaged_file = tmp_path / rng.choice(names)
        damaged_file.write_bytes(mutate_pem(damaged_file.read_bytes(), rng))
        for load in (lambda: node_contexts(files, "n1"), lambda: read_certificate(tmp_path / "n1.pem")):
            message = error_message(load, StartupError)
            assert str(tmp_path) in message or not message


def mutate_pem(pem: bytes, rng: Random) -> bytes:
    """Mutate either the PEM text or the DER bytes that it encodes."""
    if rng.random() < 0.3:
        return mutate(pem, rng)
    first, *lines, last = pem.splitlines(keepends=True)
    return first + base64.encodebytes(mutate(base64.b64decode(b"".join(lines)), rng)) + last


def test_malformed_url_never_leaks_its_secret(cases: Cases) -> None:
    hosts = ("10.0.0.1:7421", "[::1]:2", "h", "h:0", "h:99999", "", ",", "[" * 5000, "a b:1", "ß:1", "%00:1")
    parameters = ("ca=ca.pem", "ca=", "key", "certificate=a&key=b", "server_name=n1", "x=1", "&&", "ca=a&ca=b", "=")
    for rng in cases(2000):
        secret = rng.choice(("", "shop:hush@", "hush@", ":hush@", "shop:hush:hush@", "a@b:hush@"))
        text = rng.choice(("kvstore://", "", "http://", "kvstore:", "KVSTORE://", "kvstore://kvstore://")) + secret
        text += ",".join(rng.choices(hosts, k=rng.choice((1, 1, 2, 100))))
        text += rng.choice(("", "/", "?", "?" + "&".join(rng.choices(parameters, k=2)), "#a", "/b?ca=c"))

        def parse(text: str = text) -> None:
            for address in parse_cluster(text).addresses:
                split_address(address)

        assert "hush" not in error_message(parse, ValueError)


def error_message(function: Callable[[], object], error_type: type[Exception]) -> str:
    """Return the message of the `error_type` that `function` raises, or "" if it succeeds."""
    try:
        function()
    except error_type as error:
        return str(error)
    return ""
