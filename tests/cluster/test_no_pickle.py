"""Nodes never unpickle anything, whether it comes from disk or from the network."""

from __future__ import annotations

import asyncio
import os
import pickle
import struct
import subprocess
import sys
import zlib
from contextlib import suppress
from pathlib import Path

import pytest

from bench.rig import patience
from bench.rig.cluster import Cluster
from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from tests.cluster.programs.no_pickle_node import MARKER_VARIABLE

# Enough for several flushes, each of which compacts the log, so that the killed node needs a snapshot.
BATCHES = 20
PUTS_PER_BATCH = 50
VALUE_BYTES = 1000


async def test_nothing_is_ever_unpickled(tmp_path: Path) -> None:
    marker = tmp_path / "unpickled"
    cluster = Cluster(
        tmp_path, main="tests.cluster.programs.no_pickle_node", environment={MARKER_VARIABLE: str(marker)}
    )
    async with cluster, cluster.client() as client:
        for number in range(50):
            await client.put(b"before/%d" % number, b"x")
        leader = await cluster.leader()
        await send_pickles(cluster, marker)

        cluster.kill(leader)
        for batch in range(BATCHES):
            keys = (b"missed/%d/%d" % (batch, number) for number in range(PUTS_PER_BATCH))
            await asyncio.gather(*(client.put(key, b"x" * VALUE_BYTES) for key in keys))
        cluster.start(leader)
        await cluster.converged()
        await patience.until(lambda: "installing a snapshot" in cluster.nodes[leader].log())
        for name in cluster.nodes:
            cluster.stop(name)
        for name in cluster.nodes:
            cluster.start(name)
        assert (await client.range(prefix=b"", count_only=True)).count == 50 + BATCHES * PUTS_PER_BATCH
        await cluster.converged()
        await send_pickles(cluster, marker)
        await client.put(b"after", b"x")
    assert not marker.exists(), f"a node tried to unpickle data: {marker.read_text()}"


class Exploit:
    """Creates a file when unpickled, which exposes any unpickler that was not patched."""

    def __init__(self, path: Path) -> None:
        self._path = str(path)

    def __reduce__(self) -> tuple[object, ...]:
        return open, (self._path, "w")


async def send_pickles(cluster: Cluster, marker: Path) -> None:
    """Send length-prefixed pickles to every port of every node, both plain and compressed as pysyncobj sends them."""
    pickled = pickle.dumps(Exploit(marker))
    compressed = zlib.compress(pickled)
    for node in cluster.nodes.values():
        for address in (node.peer_address, node.client_address):
            for length_format in ("<I", ">I"):
                for content in (pickled, compressed):
                    await send(address, struct.pack(length_format, len(content)) + content)


async def send(address: str, content: bytes) -> None:
    host, port = address.split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    try:
        writer.write(content)
        writer.write_eof()
        with suppress(OSError):
            async with asyncio.timeout(PATIENCE_S):
                await reader.read()
    finally:
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()


@pytest.mark.parametrize(
    "code",
    [
        "import pickle; pickle.loads(data)",
        "import io, pickle; pickle.load(io.BytesIO(data))",
        "import io, pickle; pickle.Unpickler(io.BytesIO(data)).load()",
        "import io, _pickle; _pickle.Unpickler(io.BytesIO(data)).load()",
        "import pysyncobj.pickle; pysyncobj.pickle.loads(data)",
        "import pysyncobj.journal; pysyncobj.journal.loads(data)",
        "import pysyncobj.syncobj; pysyncobj.syncobj.pickle.loads(data)",
    ],
)
def test_every_way_to_unpickle_writes_marker(tmp_path: Path, code: str) -> None:
    marker = tmp_path / "unpickled"
    setup = (
        f"import tests.cluster.programs.no_pickle_node as node; node.forbid_unpickling(); data = {pickle.dumps(1)!r}"
    )
    result = subprocess.run(
        [sys.executable, "-c", f"{setup}; {code}"],
        cwd=ROOT,
        env={**os.environ, MARKER_VARIABLE: str(marker)},
        capture_output=True,
        check=False,
    )
    assert b"Unpickled" in result.stderr
    assert marker.exists()
