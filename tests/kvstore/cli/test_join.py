"""Tests for `kvstore join` while it catches up."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvstore.cli.nodes import join
from kvstore.client.client import Client
from kvstore.protocol.errors import Refused
from kvstore.protocol.model import Member
from kvstore.server.node import ServerNode
from kvstore.server.options import ServerOptions
from tests.kvstore.server.fakes import RecordingLog

# One entry arrives per status poll, until this many have arrived.
ENTRY_COUNT = 40
LEARNER = Member("n4", "h:1", "h:2", "id", False)
PREDECESSOR = Member("n4", "h:1", "h:2", "an earlier id", True)


class FakeJoiningNode:
    """A joining node, and a client for its cluster, whose commit index is 9."""

    def __init__(self) -> None:
        self.options = ServerOptions(name="n4", data_dir="d", peer_listen="0.0.0.0:1", peer_advertise="h:1")
        self.last_index = self.applied_index = 0
        self.receiving_bytes = (0, 0)
        self.raft = self
        self.node_id = LEARNER.node_id
        self.allows_promotion = False

    def status(self) -> Any:
        self.last_index += self.last_index < ENTRY_COUNT
        return self

    def as_client(self) -> Client:
        async def status(_address: str = "", **_options: Any) -> Any:
            return SimpleNamespace(commit_index=9, leader_client_address="", members=(LEARNER,))

        async def member_promote(_name: str) -> Any:
            if not self.allows_promotion:
                raise Refused("member is unreachable", code="member_unreachable")
            return (Member("n4", "h:1", "h:2", "id", True),)

        return cast(Client, SimpleNamespace(status=status, member_promote=member_promote))


async def test_stalled_join_logs_its_advertised_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(join, "_STALL_WARNING_INTERVAL_S", 0.0)
    monkeypatch.setattr(join, "_POLL_INTERVAL_MAX_S", 0.001)
    node = FakeJoiningNode()
    log = RecordingLog()
    task = asyncio.ensure_future(
        join._catch_up(node.as_client(), cast(ServerNode, node), LEARNER, log, lambda *_: None, False)
    )
    while not log.names():
        await asyncio.sleep(0.001)
    assert log.names() == ["not receiving data"]
    assert node.last_index == ENTRY_COUNT, "nothing should be logged while entries arrive"
    assert "at h:1 " in log.events[0][2]["message"]
    node.applied_index = 9
    node.allows_promotion = True
    await task


@pytest.mark.parametrize("stay_learner", [False, True])
@pytest.mark.parametrize("members_at_start", [(LEARNER,), (PREDECESSOR,), ()])
async def test_resumed_join_ignores_its_own_replay(
    members_at_start: tuple[Member, ...], stay_learner: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The URL contains the node's own address, and the node answers with its predecessor's configuration."""
    monkeypatch.setattr(join, "_POLL_INTERVAL_MAX_S", 0.001)
    node = FakeJoiningNode()
    promotions = []

    def has_replayed() -> bool:
        return node.last_index == ENTRY_COUNT

    async def status(_address: str = "", **_options: Any) -> Any:
        members = (LEARNER,) if has_replayed() else (PREDECESSOR,)
        return SimpleNamespace(commit_index=0, leader_client_address="", members=members)

    async def member_add(*_arguments: str) -> None:
        raise Refused("n4 already exists", code="member_exists")

    async def member_promote(name: str) -> None:
        promotions.append(name)

    client = cast(Client, SimpleNamespace(status=status, member_add=member_add, member_promote=member_promote))
    log = RecordingLog()
    await join._become_member(client, cast(ServerNode, node), members_at_start, log, stay_learner)
    assert (has_replayed(), log.names()[-1], promotions) == (True, "joined", [] if stay_learner else ["n4"])
