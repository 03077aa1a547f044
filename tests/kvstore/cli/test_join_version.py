"""`kvstore join` fails instead of waiting for promotion if the node is older than the cluster version."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from bench.rig.patience import PATIENCE_S
from kvstore.cli.nodes import join
from kvstore.client.client import Client
from kvstore.protocol import versions
from kvstore.protocol.errors import StartupError
from kvstore.protocol.model import Member
from kvstore.server.node import ServerNode
from kvstore.server.options import ServerOptions
from tests.kvstore.server.fakes import RecordingLog

LEARNER = Member("n2", "n2:1", "n2:2", "id", False)
OPTIONS = ServerOptions(name="n2", data_dir="n2", peer_listen="n2:1", client_listen="n2:2")


def test_joining_a_newer_cluster_fails_before_creating_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:

    async def fetch_status(*_: object) -> Any:
        return SimpleNamespace(cluster_version=versions.VERSION + 1, members=(), cluster_id="c")

    monkeypatch.setattr(join, "_fetch_status", fetch_status)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(StartupError, match=rf"is at version {versions.VERSION + 1}.*nothing was changed") as caught:
        join.join(OPTIONS, "127.0.0.1:1", 1.0, RecordingLog())
    assert caught.value.code == "data_format_newer"
    assert list(tmp_path.iterdir()) == []


async def test_promotion_is_not_retried_if_the_node_is_too_old() -> None:
    async def status(_address: str = "", **_options: Any) -> Any:
        return SimpleNamespace(commit_index=1, leader_client_address="", members=(LEARNER,))

    async def member_promote(_name: str) -> Any:
        raise StartupError("n2 knows versions up to 1", code="data_format_newer")

    client = SimpleNamespace(status=status, member_promote=member_promote)
    progress = SimpleNamespace(applied_index=1, last_index=1, receiving_bytes=(0, 0))
    raft = SimpleNamespace(status=lambda: progress, node_id=LEARNER.node_id)
    node = SimpleNamespace(options=OPTIONS, status=lambda: progress, raft=raft)
    with pytest.raises(StartupError) as caught:
        async with asyncio.timeout(PATIENCE_S):
            await join._catch_up(
                cast(Client, client), cast(ServerNode, node), LEARNER, RecordingLog(), lambda *_: None, False
            )
    assert caught.value.code == "data_format_newer"
