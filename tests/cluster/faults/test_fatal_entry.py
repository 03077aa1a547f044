"""Recovery from a log entry that crashes every node, as described in docs/operate/operations.md."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from bench.rig.cluster import Cluster, run_command, until
from bench.rig.patience import PATIENCE_S
from kvstore import KvError

BUGGY_MAIN = "tests.cluster.programs.fatal_main"


async def test_cluster_recovers_after_skipping_fatal_entry(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, main=BUGGY_MAIN) as cluster:
        node = cluster.nodes["n1"]
        async with cluster.client() as kv:
            await kv.put(b"before", b"1")
            with pytest.raises(KvError):
                await kv.put(b"fatal", b"", timeout=1)
        assert node.reap() == -signal.SIGKILL
        cluster.start("n1")
        assert node.reap() == -signal.SIGKILL, "the node should crash again on restart"

        recover = ("recover", str(node.data_dir), "--name", "n1", "--yes")
        code, _, err = await run_command(*recover, "--replay", main=BUGGY_MAIN)
        assert code == -signal.SIGKILL
        index = err.split()[-1]
        code, _, err = await run_command(*recover, "--skip-entry", "999", main=BUGGY_MAIN)
        assert (code, "entry 999 is not in the log" in err) == (1, True)
        code, _, err = await run_command(*recover, "--skip-entry", index, main=BUGGY_MAIN)
        assert (code, f"skipping entry {index}" in err) == (0, True)

        cluster.initialised.add("n1")
        cluster.start("n1")
        await cluster.leader()
        cluster.join("n2")  # n2 has the same bug and would crash if it received the entry

        async def has_joined() -> bool:
            status = await cluster.status("n1")
            return status is not None and [member.voter for member in status.members] == [True, True]

        await until(has_joined, PATIENCE_S, "n2 to become a voter")
        async with cluster.client() as kv:
            await kv.put(b"after", b"2")
            assert [record.key for record in (await kv.range(prefix=b"")).records] == [b"after", b"before"]
        await cluster.converged()
