"""Runs one case: damages the nodes, watches them, and acts as an operator who follows the printed advice.

Each failure message names the check that failed:

- `wrong value`: a node serves something other than what was written at the revision that it reports.
- `lost file`: a failed startup changed a file, or a node that cannot read all records lost an intact table.
- `outage`: one damaged node affects the others, read errors need an operator, or a possible repair does not happen.
- `advice`: the advice is missing or wrong, or its commands fail.
- `replicas differ`: a node has raised that alarm.
- `lost write`: an acknowledged write is missing. Only a restore may lose any, and only if no node is intact.
"""

from __future__ import annotations

import asyncio
import re
import shutil
import signal
import tempfile
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from random import Random

from msgspec import Raw

import kvstore
from bench.rig.cluster import until
from kvstore.protocol import codec, model
from kvstore.raft.log.wal import Wal
from kvstore.state.storage.storage import _list_tables
from kvstore.system.env import SystemFiles
from tests.campaigns.damage.cases import FILES, Case, damage
from tests.campaigns.damage.nodes import ForkedCluster, ForkedNode
from tests.campaigns.damage.template import GROUPS, Template
from tests.support.supervisor import FINAL_EXIT_CODES, supervised

_POLL_INTERVAL_S = 0.2
_WRITE_TIMEOUT_S = 2.5  # for a write that may fail; long enough for an election
_READ_ERROR_DURATION_S = 3.0
_EXIT_STARTUP_ERROR = 5
_AWAITING_REPAIR = "waiting for a snapshot from a healthy voter"  # logged by kvstore/raft/snapshot/repair.py


class Trial:
    def __init__(self, case: Case, template: Template, path: Path, host: str, patience_s: float) -> None:
        shutil.copytree(template.path, path)
        self._case = case
        self._template = template
        self._patience_s = patience_s
        self._cluster = ForkedCluster(path, case.nodes, host, "--scrub-interval", "1")
        self._nodes, self._rng = self._cluster.nodes, Random(case.seed)
        self._victims = sorted(self._rng.sample(list(self._nodes), case.victims))
        if self._rng.random() < 0.5:
            self._cluster.initialised.update(self._nodes)  # they start without --peers
        self._history = template.history
        self._acknowledged: set[bytes] = set()
        self._states: dict[str, str] = {}
        self._outcome = "unaffected"
        self.damaged: dict[Path, str] = {}

    async def run(self) -> str:
        """Return how the case ended. Raises AssertionError if a check fails."""
        case = self._case
        cluster = self._cluster
        try:
            async with supervised(cluster):
                await self._inject()
                await self._exercise()
                if case.while_running and self._outcome != "file not read":  # most files are only read at startup
                    for name in set(self._victims) - set(self._in_state("exited")):
                        await self._nodes[name].shut_down(killed=case.killed)
                        cluster.start(name)
                    await self._exercise()
                if self._in_state("exited", "waiting"):
                    assert case.fault != "read-errors", (
                        f"outage: no automatic recovery from read errors: {self._states}"
                    )
                    await self._follow_advice()
                    await self._settle()
                    assert not self._in_state("exited", "waiting"), (
                        f"advice: nodes are still down after {self._outcome}: {self._states}"
                    )
                if self._in_state("alarmed"):
                    return "alarm raised"
                await self._check_service()
                await cluster.converged(self._patience_s)
                return self._outcome
        finally:
            await cluster.shut_down()
            cluster.check_never_diverged()

    async def _inject(self) -> None:
        case = self._case
        cluster = self._cluster
        if case.while_running:
            self._start_all()
            await cluster.leader(self._patience_s)
        if case.fault == "read-errors":
            with cluster.read_errors.failing(f"n[{''.join(name[1] for name in self._victims)}]/{FILES[case.file]}"):
                self._start_all()
                is_brief = self._rng.random() < 0.5
                deadline = time.monotonic() + _READ_ERROR_DURATION_S
                while time.monotonic() < deadline and not (is_brief and cluster.read_errors.was_hit()):
                    await asyncio.gather(
                        asyncio.sleep(_POLL_INTERVAL_S), self._write(0.5), *map(self._read, self._victims)
                    )
            self._outcome = "survived read errors" if cluster.read_errors.was_hit() else "file not read"
            return
        for name in self._victims:
            node = self._nodes[name]
            node.signal(signal.SIGSTOP)  # so that it does not delete the chosen file meanwhile
            self.damaged.update([damage(case, node.data_dir, self._rng)])
            node.signal(signal.SIGCONT)
        self._start_all()

    def _start_all(self) -> None:
        for name, node in self._nodes.items():
            if not node.running:
                self._cluster.start(name)

    async def _exercise(self) -> None:
        """Read and write, then wait until each damaged node has detected the damage or passed a scrub."""
        scrub_counts = {name: self._count_scrubs(name) for name in self._victims}

        async def is_scrubbed() -> bool:
            pending = [name for name in self._in_state("intact") if self._count_scrubs(name) == scrub_counts.get(name)]
            await self._settle()
            return not pending or not self._has_quorum()  # only a committed entry starts a scrub

        if (self._case.victims, self._case.nodes) == (1, 3):
            await self._check_service()
        await self._settle()
        if self._has_quorum():
            await self._write(_WRITE_TIMEOUT_S)
            await until(is_scrubbed, self._patience_s, "a scrub to finish (outage)", 3 * _POLL_INTERVAL_S)

    def _count_scrubs(self, name: str) -> int:
        return self._nodes[name].log().count("scrub has verified")

    def _has_quorum(self) -> bool:
        return 2 * len(self._in_state("intact", "alarmed")) > len(self._nodes)

    async def _write(self, timeout_s: float) -> bool:
        """Add a key, and overwrite a record with its own value. Return whether that was acknowledged."""
        key = b"new %d" % time.monotonic_ns()
        record = self._rng.choice(list(self._history[max(self._history)].items()))
        with suppress(kvstore.Unavailable, kvstore.OutcomeUnknown):
            async with self._cluster.client(timeout_s) as client:
                await client.txn(success=[kvstore.Put(key, b""), kvstore.Put(*record)])
                self._acknowledged.add(key)
        return key in self._acknowledged

    async def _read(self, name: str) -> bool:
        """Check each record that this node serves from its own state. Return whether it serves all of them."""
        groups_served = 0
        for group in GROUPS:
            request = Raw(codec.encode_request(model.Range(group, group + b"\xff")))
            response = await self._cluster.request(name, codec.Read(2, codec.ReadLevel.LOCAL, 0, request), 2.0)
            if response is None:
                break
            if isinstance(response, codec.Answer):
                result = codec.decode_result(response.result)
                assert isinstance(result, model.RangeResult), f"wrong value: {name} returns {result}"
                records = self._history[max(revision for revision in self._history if revision <= result.revision)]
                expected = {key: value for key, value in records.items() if key.startswith(group)}
                assert _values(result) == expected, (
                    f"wrong value: {name} returned unexpected records for {group!r} at revision {result.revision}"
                )
                groups_served += 1
        return groups_served == len(GROUPS)

    async def _check_service(self) -> None:
        assert await self._write(self._patience_s), "outage: the cluster does not accept writes"
        async with self._cluster.client(self._patience_s) as client:
            records, added = [_values(await client.range(prefix=prefix)) for prefix in (b"record ", b"new ")]
        assert records == self._history[max(self._history)], "lost write: a write from before the damage is missing"
        assert self._acknowledged <= added.keys(), "lost write: a write from after the damage is missing"

    def _in_state(self, *states: str) -> list[str]:
        return [name for name, state in self._states.items() if state in states]

    async def _settle(self) -> None:
        """Wait until the nodes have done what they can without an operator, and check their files."""
        deadline = time.monotonic() + self._patience_s
        while True:
            self._states = {name: await self._observe(name) for name in self._nodes}
            can_heal = self._in_state("intact") or self._case.fault == "read-errors"
            if not self._in_state("busy") and not (can_heal and self._in_state("alarmed", "waiting")):
                break
            assert time.monotonic() < deadline, f"outage: the nodes did not recover: {self._states}"
            await asyncio.sleep(_POLL_INTERVAL_S)
        for name in self._in_state("exited", "waiting", "alarmed"):
            assert name in self._victims, f"outage: {name} was not damaged, but is {self._states[name]}"
            if not await self._read(name):
                check_files(self._nodes[name], self.damaged)

    async def _observe(self, name: str) -> str:
        """Return the node's state: intact, alarmed (but serving), waiting (for a snapshot), exited, or busy."""
        node = self._nodes[name]
        if node.exit_code is not None:
            assert name in self._victims, f"outage: {name} was not damaged, but exited with {node.exit_code}"
            return "exited" if node.exit_code in FINAL_EXIT_CODES else "busy"
        quarantined = list(node.data_dir.glob("state/damaged-*"))
        is_readable = await self._read(name)
        status = await self._cluster.status(name)
        if status is None or status.storage_error:
            recent_output = node.output().rpartition("raft started")[2].rpartition("state is repaired")[2]
            return "waiting" if _AWAITING_REPAIR in recent_output else "busy"
        if quarantined and is_readable:  # deleting these clears the alarm, unless damage remains
            self._outcome = "repaired itself"
            for directory in quarantined:
                shutil.rmtree(directory, ignore_errors=True)
            return "busy"
        if f"state_damaged:{name}" in status.alarms:
            return "alarmed"
        return "intact" if is_readable else "busy"

    def _advice(self, name: str) -> str:
        node = self._nodes[name]
        assert node.exit_code in (None, _EXIT_STARTUP_ERROR), f"advice: {name} exited with {node.exit_code}"
        advice = re.findall(rf"(?m)^.*{_AWAITING_REPAIR}.*|^error \[[\s\S]*", node.output())[-1]
        if len(self._nodes) > 1:
            assert not re.search("no other copy|(has|holds) the only copy", advice), (
                f"advice: wrongly claims that no other copy exists: {advice}"
            )
        if "backup" in advice:
            assert "mv " in advice, f"advice: should say how to keep the damaged directory: {advice}"
        return advice

    async def _follow_advice(self) -> None:
        """Follow the branch of the advice that applies. A command that was not advised is never run."""
        cluster = self._cluster
        intact = self._in_state("intact")
        broken = self._in_state("exited", "waiting")
        advice = {name: self._advice(name) for name in broken}

        def require(*phrases: str) -> None:
            for text in advice.values():
                assert all(phrase in text for phrase in phrases), (
                    f"advice: expected {phrases} for node states {self._states}, got: {text}"
                )

        if 2 * len(intact) > len(self._nodes):
            require("kvstore leave", "join")
            await self._command("leave", *broken, "--endpoints", cluster.endpoints, "--timeout", "30")
            await self._replace(broken)
            self._outcome = "leave and join"
            return
        await cluster.shut_down()
        cluster.initialised.update(self._nodes)
        if intact or self._case.file in ("meta", "key"):
            require("kvstore recover")
            replay = ["--replay"] if all("recover --replay" in text for text in advice.values()) else []
            survivor = await self._most_complete(intact or broken)
            await self._command("recover", self._nodes[survivor].data_dir, "--name", survivor, "--yes", *replay)
            self._outcome = "recover"
        else:
            require("backup")
            survivor = "n1"
            node = self._nodes["n1"]
            node.data_dir.rename(node.data_dir.with_suffix(".damaged"))
            options = ("--data-dir", node.data_dir, "--peers", f"n1={node.peer_address}/{node.client_address}")
            await self._command("restore", cluster.path / "backup", "--name", survivor, *options)
            self._history, self._acknowledged = {0: self._history[self._template.backup_revision]}, set()
            self._outcome = "restore"
        cluster.start(survivor)
        await self._replace([name for name in self._nodes if name != survivor])

    async def _most_complete(self, names: list[str]) -> str:
        """Return the node with the most complete log, as `kvstore recover --help` advises."""
        positions = {}
        for name in names:
            directory = self._nodes[name].data_dir
            if self._states[name] != "intact":
                (directory / FILES[self._case.file]).unlink(missing_ok=True)  # META or KEY
            log = Wal.open(SystemFiles(), str(directory / "wal"), node_id="", read_only=True)
            positions[name] = (log.term, log.last_index)
        return max(names, key=positions.__getitem__)

    async def _replace(self, names: list[str]) -> None:
        for name in names:
            node = self._nodes[name]
            await node.shut_down()
            node.data_dir.rename(node.data_dir.with_suffix(".damaged"))
            self._cluster.rejoin(name)

            async def is_voter(name: str = name) -> bool:
                status = await self._cluster.status(name)
                return status is not None and any(member.name == name and member.voter for member in status.members)

            await until(is_voter, self._patience_s, f"{name} to rejoin (advice)", _POLL_INTERVAL_S)

    async def _command(self, *arguments: str | Path) -> None:
        code, output = await self._cluster.command(*arguments)
        assert code == 0, f"advice: `kvstore {arguments[0]}` exited with {code}: {output}"


def check_files(node: ForkedNode, damaged: Collection[Path]) -> None:
    """Raise AssertionError if the node lost an intact table since it started, or changed any file without serving."""
    has_served = "raft started" in node.output()
    for path, content in node.files_at_start.items():
        is_in_checkpoint = any(part.startswith("checkpoint-") for part in path.relative_to(node.data_dir).parts)
        if has_served and is_in_checkpoint and any(node.data_dir.glob(f"state/state-*/{path.name}")):
            continue  # a temporary link to a table that the state still contains
        if not has_served or (path.suffix == ".sst" and path not in damaged):
            if has_served and not path.exists() and _was_unfinished(path, node.files_at_start, damaged):
                continue
            assert path.exists(), f"lost file: {path} was deleted"
            assert path.read_bytes() == content, f"lost file: {path} was changed"


def _was_unfinished(table: Path, files: dict[Path, bytes], damaged: Collection[Path]) -> bool:
    """Return whether an intact manifest among `files` omits the table, because a kill interrupted its flush."""
    current = table.with_name("CURRENT")
    if current not in files or current in damaged or any(path.match(FILES["manifest"]) for path in damaged):
        return False
    with tempfile.TemporaryDirectory() as copy:
        for path, content in files.items():
            if path.parent == table.parent:
                Path(copy, path.name).write_bytes(content)
        return table.name not in _list_tables(copy)


def _values(result: model.RangeResult) -> dict[bytes, bytes]:
    return {record.key: record.value for record in result.records}
