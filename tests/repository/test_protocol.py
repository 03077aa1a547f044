"""Tests that docs/store/protocol.md matches the implementation."""

from __future__ import annotations

import ast
import asyncio
import re
from pathlib import Path

import msgpack

from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from kvstore.client.transport.session import _PRE_LOG_REJECTIONS
from kvstore.protocol import codec
from kvstore.protocol.keys import key_bytes
from tests.kvstore.server.single_node import running_cluster

PAGE = ROOT / "docs/store/protocol.md"
TEXT = PAGE.read_text(encoding="utf-8")


def test_documented_keys_hello_frame_and_error_codes_are_correct() -> None:
    keys = re.findall(r"^\| `(\(.*\))` \| `(.*)` \|$", TEXT, re.MULTILINE)
    assert len(keys) == 3
    assert [key_bytes(ast.literal_eval(key)).hex(" ") for key, _ in keys] == [encoding for _, encoding in keys]
    assert f"`{codec.encode_frame(codec.Hello(1, codec.PROTOCOL_VERSION)).hex(' ')}`" in TEXT
    inconclusive_codes = set(re.findall(r"`(\w+)`", TEXT.partition("one of these codes:")[2].partition(".")[0]))
    assert inconclusive_codes == _PRE_LOG_REJECTIONS | {"session_expired", "stale_sequence"}


async def test_node_responds_as_in_documented_exchange(tmp_path: Path) -> None:
    """Only the address and the session ID may differ."""
    lines = re.findall(r"^[<>] (\[.*\])  ", TEXT, re.MULTILINE)
    assert len(lines) == 12
    async with running_cluster(tmp_path) as cluster, cluster.client() as kv, asyncio.timeout(PATIENCE_S):
        await kv.get("cups")  # waits until the node is the leader
        host, _, port = cluster.address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        session = documented_session = "196608"
        try:
            for request, expected in zip(lines[::2], lines[1::2], strict=True):
                body = msgpack.packb(ast.literal_eval(request.replace(documented_session, session)))
                writer.write(len(body).to_bytes(4) + body)
                response = msgpack.unpackb(await reader.readexactly(int.from_bytes(await reader.readexactly(4))))
                if documented_session in expected:
                    session = str(response[2][1])
                expected = expected.replace(documented_session, session).replace(
                    "127.0.0.1:7421", cluster.node.reporter.status().leader_client_address
                )
                assert response == ast.literal_eval(expected)
        finally:
            writer.close()
            await writer.wait_closed()
