"""Builds the data directories that each case copies, and records what they contain."""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random
from typing import NamedTuple

import kvstore
from tests.campaigns.damage.cases import FILES
from tests.campaigns.damage.nodes import ForkedCluster, read_files

# Records are read in groups, so that one unreadable block does not hide the values in the others.
GROUPS = [b"record %d " % number for number in range(8)]
_KEYS = [b"%b%02d" % (group, number) for group in GROUPS for number in range(30)]
_ROUNDS = 3
_TRANSACTIONS = 20


class Template(NamedTuple):
    path: Path  # contains one directory for each node, and the file `backup`
    history: dict[int, dict[bytes, bytes]]  # all records, by revision
    backup_revision: int


async def build(path: Path, size: int, host: str, *, killed: bool) -> Template:
    """Create nodes with several tables, overwritten and deleted records, and a compacted log of several segments.

    If they are `killed`, the last round of writes is only in the log. The backup lacks that round.
    """
    rng = Random(0)
    records = {}
    history = {0: {}}
    cluster = ForkedCluster(path, size, host, "--scrub-interval", "0")
    async with cluster, cluster.client() as client:
        for round_number in range(_ROUNDS):
            if round_number:
                await asyncio.gather(*(client.put(b"causes a flush", b"") for _ in range(150)))
                await client.backup(path / "backup", overwrite=True)
                backup_revision = max(history)
            for _ in range(_TRANSACTIONS):
                deleted, *keys = rng.sample(_KEYS, 12)
                written = {key: rng.randbytes(250) for key in keys}
                puts = [kvstore.Put(key, value) for key, value in written.items()]
                result = await client.txn(success=[kvstore.Delete(deleted), *puts])
                records = {key: value for key, value in (records | written).items() if key != deleted}
                history[result.revision] = records
        await cluster.converged()
        # After a kill, damage in the last batch looks like a torn write, so keep the checked records out of it.
        await client.put(b"last batch", b"")
        await client.close()
        await cluster.converged()
        await cluster.shut_down(killed=killed)
    for node in cluster.nodes.values():
        node.log_path.unlink()
        files = {kind: sorted(node.data_dir.glob(pattern)) for kind, pattern in FILES.items()}
        unknown = set(read_files(node.data_dir)).difference(*files.values())
        assert not unknown, f"FILES has no pattern for these files: {unknown}"
        assert min(len(files["table"]), len(files["log"])) > 1, f"too few tables or segments: {files}"
        assert int(files["log"][0].stem) > 0, "expected the log to be compacted"
    return Template(path, history, backup_revision)
