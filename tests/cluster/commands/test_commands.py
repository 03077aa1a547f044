from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest
import pytest_asyncio

from bench.rig.cluster import CLI_MODULE, Cluster, run_command, until
from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from kvstore.client.coordination.lock import lock_prefix

Run = Callable[..., Awaitable[tuple[int, str, str]]]


@pytest_asyncio.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with Cluster(tmp_path, nodes=1) as cluster:
        yield cluster


@pytest.fixture
def kv(cluster: Cluster) -> Run:
    async def run(*arguments: str, stdin: bytes = b"") -> tuple[int, str, str]:
        return await run_command(*arguments, environment={"KVSTORE_ENDPOINTS": cluster.endpoints}, stdin=stdin)

    return run


@pytest.mark.slow
async def test_put_get_del_and_range(kv: Run) -> None:
    assert (await kv("put", "a/1", "one"))[:2] == (0, "revision 1\n")
    assert (await kv("put", "a/2", "-", stdin=b"\xff\x00two"))[0] == 0
    assert (await kv("get", "a/2", "--value-only"))[:2] == (0, "\udcff\x00two")
    code, out, _ = await kv("get", "a/2", "--output", "json")
    record = json.loads(out)
    assert (code, record["value"], record["value_encoding"], record["mod_revision"]) == (0, "/wB0d28=", "base64", 2)
    code, out, _ = await kv("range", "a/", "--prefix", "-o", "json")
    document = json.loads(out)
    assert [record["key"] for record in document["records"]] == ["a/1", "a/2"]
    assert (document["count"], document["more"], document["revision"]) == (2, False, 2)
    code, out, _ = await kv("range", "--count-only")
    assert (code, out) == (0, "2\n")
    code, out, _ = await kv("range", "--keys-only", "--reverse")
    assert (code, out) == (0, "a/2\na/1\n")
    code, out, _ = await kv("get", "612f31", "--encoding", "hex")
    assert code == 0
    assert "6f6e65" in out
    assert (await kv("del", "a/", "--prefix"))[:2] == (0, "deleted 2, revision 3\n")
    code, out, err = await kv("get", "a/1")
    assert (code, out) == (6, "")
    assert "no such key" in err
    code, out, _ = await kv("get", "a/1", "--revision", "1", "--level", "local")
    assert code == 0
    assert "one" in out
    assert (await kv("put", "a/1", "-5"))[:2] == (0, "revision 4\n")
    assert (await kv("get", "a/1"))[:2] == (0, "-5")
    assert (await kv("add", "a/1", "-1", "--min", "-6"))[:2] == (0, "-6\n")
    code, out, err = await kv("add", "a/1", "-1", "--min", "-6")
    assert (code, out) == (1, "")
    assert "[out_of_range]" in err


async def test_txn(kv: Run) -> None:
    await kv("put", "stock", "1")
    order = b"""{"compare": [{"key": "order", "target": "version", "relation": "==", "operand": 0}],
                 "success": [{"add": {"key": "stock", "delta": -1, "min": 0}}, {"put": {"key": "order", "value": "x"}}],
                 "failure": [{"range": {"start": "order"}}]}"""
    code, out, _ = await kv("txn", stdin=order)
    assert (code, out.splitlines()[0]) == (0, "succeeded, revision 2")
    code, out, _ = await kv("txn", "-o", "json", stdin=order)
    document = json.loads(out)["txn"]
    assert (code, document["succeeded"]) == (0, False)
    assert document["results"][0]["range"]["records"][0]["value"] == "x"
    code, out, err = await kv("txn", stdin=order.replace(b'"order"', b'"another"'))
    assert (code, out) == (1, "")
    assert "[out_of_range] (operation 0)" in err


@pytest.mark.slow
async def test_status_members_and_limits(kv: Run, cluster: Cluster) -> None:
    code, out, _ = await kv("status", "--digest", "-o", "json")
    (node,) = json.loads(out)
    assert code == 0
    assert (node["status"]["role"], node["status"]["leader"], node["status"]["cluster_id"]) == (
        "leader",
        "n1",
        cluster.cluster_id,
    )
    assert len(node["status"]["digest"]) >= 32
    code, out, _ = await kv("member", "list", "-o", "json")
    (member,) = json.loads(out)
    assert (code, member["name"], member["voter"]) == (0, "n1", True)
    for arguments in (["status"], ["member", "list"]):
        code, out, _ = await kv(*arguments)
        assert code == 0
        assert cluster.nodes["n1"].client_address in out
    assert (await kv("health"))[:2] == (0, "healthy: 1 of 1 voters responding\n")
    code, _, err = await kv("put", "k" * 5000, "v")
    assert (code, "[key_too_large]" in err) == (1, True)
    code, _, err = await kv("leave", "n1")
    assert (code, "[would_lose_quorum]" in err) == (1, True)
    assert (await kv("transfer-leader", "n1"))[:2] == (0, "n1 is the leader\n")
    code, _, err = await kv("leave", "n7")
    assert (code, "[member_unknown]" in err) == (1, True)


@pytest.mark.slow
async def test_leases(kv: Run) -> None:
    code, out, _ = await kv("lease", "grant", "60", "--id", "7", "-o", "json")
    assert (code, json.loads(out)) == (0, {"lease": 7, "ttl_ms": 60_000})
    assert (await kv("lease", "grant", "60", "--id", "7"))[0] == 1
    assert (await kv("put", "a", "1", "--lease", "7"))[:2] == (0, "revision 1\n")
    code, out, _ = await kv("lease", "show", "7", "--keys", "-o", "json")
    lease = json.loads(out)
    assert (code, lease["keys"], lease["key_count"]) == (0, ["a"], 1)
    assert 0 < lease["remaining_ms"] <= 60_000
    assert (await kv("lease", "list"))[:2] == (0, "7\n")
    code, out, _ = await kv("lease", "keep-alive", "7", "--once")
    assert code == 0
    assert "renewed for 60 s" in out
    assert (await kv("lease", "revoke", "7"))[:2] == (0, "lease 7 revoked at revision 2; records deleted: 1\n")
    code, _, err = await kv("lease", "show", "7")
    assert code == 1
    assert "lease_not_found" in err
    assert (await kv("lease", "grant", "0.5"))[0] == 2


@pytest.mark.slow
async def test_lock_runs_command_exclusively_and_returns_its_exit_code(kv: Run, tmp_path: Path) -> None:
    print_token = ("sh", "-c", "echo $KVSTORE_LOCK_TOKEN; exit 7")
    code, out, _ = await kv("lock", "job", *print_token)
    assert code == 7
    first_token = int(out)
    code, out, _ = await kv("lock", "job", "--", *print_token)
    assert (code, int(out) > first_token) == (7, True)
    wait_script = f"echo in; while [ ! -e '{tmp_path}/release' ]; do sleep 0.05; done"
    holder = asyncio.ensure_future(kv("lock", "job", "sh", "-c", wait_script))
    code = 0
    err = ""
    while code == 0:  # poll until the holder has acquired the lock
        code, _, err = await kv("lock", "job", "--wait", "0", "true")
    assert code == 3
    assert "lock_held" in err
    (tmp_path / "release").touch()
    assert (await kv("lock", "job", "true"))[0] == 0
    assert (await holder)[:2] == (0, "in\n")
    code, _, err = await kv("lock", "job", "no-such-command")
    assert code == 1
    assert "cannot run" in err
    assert (await kv("lock", "job", "sh", "-c", "kill -9 $$"))[0] == 137


async def test_command_is_stopped_when_lock_is_lost(kv: Run) -> None:
    holder = asyncio.ensure_future(kv("lock", "job", "--ttl", "1", "sleep", "20"))
    leases: list[int] = []
    while not leases:
        leases = json.loads((await kv("lease", "list", "-o", "json"))[1])
    assert (await kv("lease", "revoke", str(leases[0])))[0] == 0
    code, _, err = await holder
    assert code == 3
    assert "lock_lost" in err


class LockProcess:
    """A running `kvstore lock job -- sh -c SCRIPT`."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.command_pid = 0

    async def wait_for_start(self) -> None:
        assert self.process.stdout is not None
        async with asyncio.timeout(PATIENCE_S):
            self.command_pid = int(await self.process.stdout.readline())

    async def wait_for_exit(self) -> tuple[int, bytes]:
        async with asyncio.timeout(PATIENCE_S):
            output, _ = await self.process.communicate()
        assert self.process.returncode is not None
        return self.process.returncode, output

    async def has_command_exited(self) -> bool:
        try:
            state = Path(f"/proc/{self.command_pid}/stat").read_text().rpartition(")")[2].split()[0]
        except (FileNotFoundError, ProcessLookupError):  # the latter if it exits during the read
            return True
        return state == "Z"


StartLock = Callable[..., Awaitable[LockProcess]]


@pytest.fixture
async def start_lock(cluster: Cluster) -> AsyncIterator[StartLock]:
    locks: list[LockProcess] = []

    async def start_lock(script: str, wrapper: tuple[str, ...] = ()) -> LockProcess:
        process = await asyncio.create_subprocess_exec(
            *wrapper, sys.executable, "-m", CLI_MODULE, "lock", "job", "--ttl", "2",
            "--", "sh", "-c", f"echo $$; {script}",
            cwd=ROOT, env={**os.environ, "KVSTORE_ENDPOINTS": cluster.endpoints},
            stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE,
        )  # fmt: skip
        locks.append(LockProcess(process))
        return locks[-1]

    yield start_lock
    for lock in locks:
        if lock.process.returncode is None:
            lock.process.kill()
        if lock.command_pid and not await lock.has_command_exited():  # left by a failed test
            os.kill(lock.command_pid, signal.SIGKILL)
        await lock.wait_for_exit()  # also drains stdout, which the command closes slightly later


SIGNALS = (signal.SIGTERM, signal.SIGHUP)


async def test_lock_is_held_after_signal_until_command_exits(start_lock: StartLock, kv: Run) -> None:
    for signum in SIGNALS:
        # The script takes half a second to shut down.
        holder = await start_lock("trap 'sleep 0.5; echo ended; exit 9' TERM HUP; while :; do sleep 0.05; done")
        await holder.wait_for_start()
        probe = f"kill -0 {holder.command_pid} 2>&- || echo alone"
        waiter = asyncio.ensure_future(kv("lock", "job", "--", "sh", "-c", probe))
        await asyncio.sleep(0.2)
        holder.process.send_signal(signum)
        assert await holder.wait_for_exit() == (9, b"ended\n")
        assert (await waiter)[:2] == (0, "alone\n")


async def test_lock_exits_with_code_of_signalled_command(start_lock: StartLock) -> None:
    for signum in SIGNALS:
        holder = await start_lock("exec sleep 30")
        await holder.wait_for_start()
        holder.process.send_signal(signum)
        assert await holder.wait_for_exit() == (128 + signum, b"")
        assert await holder.has_command_exited()


async def test_signalled_waiter_leaves_queue(start_lock: StartLock, cluster: Cluster) -> None:
    holder = await start_lock("exec sleep 30")
    await holder.wait_for_start()
    async with cluster.client() as client:

        async def has_queue_length(count: int) -> bool:
            return (await client.range(prefix=lock_prefix("job"), count_only=True)).count == count

        for signum in SIGNALS:
            waiter = await start_lock("exec sleep 30")
            await until(lambda: has_queue_length(2), PATIENCE_S, "the waiter to join the queue")
            waiter.process.send_signal(signum)
            assert await waiter.wait_for_exit() == (128 + signum, b""), "the command must not run"
            assert await has_queue_length(1)


async def test_command_is_killed_when_lock_process_is_killed(start_lock: StartLock) -> None:
    holder = await start_lock("trap '' TERM HUP; exec sleep 30")
    await holder.wait_for_start()
    holder.process.kill()
    await until(holder.has_command_exited, PATIENCE_S, "the command to exit")


async def test_sighup_stays_ignored_under_nohup(start_lock: StartLock) -> None:
    for wrapper, is_ignored in (((), 0), (("nohup",), 1)):
        holder = await start_lock("exec sleep 30", wrapper)
        await holder.wait_for_start()
        status = Path(f"/proc/{holder.process.pid}/status").read_text()
        mask = next(line.split()[1] for line in status.splitlines() if line.startswith("SigIgn:"))
        assert int(mask, 16) >> (signal.SIGHUP - 1) & 1 == is_ignored
        holder.process.terminate()
        assert await holder.wait_for_exit() == (128 + signal.SIGTERM, b"")


@pytest.mark.slow
async def test_watch_prints_changes(kv: Run) -> None:
    await kv("put", "a/1", "one")
    await kv("put", "a/1", "two")
    await kv("del", "a/1")
    await kv("put", "b", "other")
    code, out, _ = await kv("watch", "a/", "--prefix", "--from-revision", "1", "--prev", "--count", "3")
    assert code == 0
    assert [line.split() for line in out.splitlines()] == [
        ["1", "put", "a/1", "=", "one"],
        ["2", "put", "a/1", "=", "two", "(before:", "one)"],
        ["3", "del", "a/1", "(before:", "two)"],
    ]
    code, out, _ = await kv(
        "watch", "--from-revision", "2", "--count", "3", "--no-deletes", "--count", "2", "-o", "json"
    )
    assert [json.loads(line)["record"]["value"] for line in out.splitlines()] == ["two", "other"]
    assert (await kv("compact", "3"))[:2] == (0, "compacted up to revision 3\n")
    assert (await kv("compact"))[:2] == (0, "compacted up to revision 4\n")
    code, _, err = await kv("watch", "--from-revision", "2")
    assert code == 1
    assert "revision_compacted" in err
    code, _, err = await kv("watch", "--from-revision", "200")
    assert code == 1
    assert "revision_in_future" in err
    assert (await kv("watch", "--no-puts", "--no-deletes"))[0] == 2
    for end in ("b", "a"):
        code, _, err = await kv("watch", "b", end)
        assert code == 1
        assert "invalid_range" in err


@pytest.mark.slow
async def test_status_and_health_fail_without_quorum(tmp_path: Path) -> None:
    async with Cluster(tmp_path, nodes=3) as cluster:

        async def run(*arguments: str) -> tuple[int, str, str]:
            return await run_command(*arguments, environment={"KVSTORE_ENDPOINTS": cluster.endpoints})

        assert (await run("health", "--timeout", "20"))[0] == 0, "health should wait for the cluster to start"
        cluster.kill("n1")

        async def names_only_n1() -> bool:  # another node may still be catching up with the new cluster
            code, out, _ = await run("health", "--timeout", "20")
            assert code == 0
            return out == "healthy: 2 of 3 voters responding (unreachable: n1)\n"

        await until(names_only_n1, PATIENCE_S, "health to name only n1")
        cluster.kill("n2")
        code, out, _ = await run("health", "--timeout", "2", "-o", "json")
        assert (code, json.loads(out)["healthy"]) == (3, False)
        code, out, err = await run("status", "--timeout", "2")
        assert code == 3
        assert "n3" in out
        assert "1 of 3 voters responding (unreachable: n1, n2)" in err
