"""The `Engine` wrapper around pysyncobj, including its use of private names and its isolation from pickle."""

from __future__ import annotations

import pickle
import re
from pathlib import Path
from typing import Any

import pysyncobj.syncobj
import pytest
from pysyncobj import SyncObj
from pysyncobj.node import Node

from kvstore.protocol.errors import StartupError
from kvstore.raft import engine as engine_module
from kvstore.raft.engine import PYSYNCOBJ_VERSION, Engine, PickleDisabled
from kvstore.raft.log.wal import Wal
from kvstore.system.env import SystemClock
from tests.support.fakes.files import FaultyFiles


def create_engine(name: str = "a", others: tuple[str, ...] = ("b", "c"), applied: int = 0) -> tuple[Engine, list[Any]]:
    sent: list[Any] = []
    wal = Wal.open(FaultyFiles(), "/wal", node_id="1")
    engine = Engine(
        name,
        wal,
        applied,
        clock=SystemClock(),
        heartbeat_s=0.1,
        quorum_timeout_s=1.0,
        emit=lambda peer, message: sent.append((peer, message)),
        members_changed=lambda: None,
    )
    engine.set_members({name, *others}, set())
    for other in others:
        engine.set_connected(other, True)
    return engine, sent


def test_pysyncobj_defines_every_private_name_we_use() -> None:
    source = Path(engine_module.__file__).read_text(encoding="utf-8")
    private_names = set(re.findall(r"_SyncObj__\w+", source)) | {"_applyCommand"}
    assert len(private_names) > 10
    engine, _ = create_engine()
    assert [name for name in private_names if not hasattr(engine._core, name)] == []


def test_unsupported_pysyncobj_version_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine_module, "VERSION", "0.3.18")
    with pytest.raises(StartupError) as caught:
        create_engine()
    assert caught.value.code == "engine_unsupported"
    assert PYSYNCOBJ_VERSION in caught.value.message


def test_global_pysyncobj_module_is_not_patched() -> None:
    before = dict(vars(pysyncobj.syncobj))
    create_engine()
    assert vars(pysyncobj.syncobj) == before


def test_engine_cannot_call_pickle(monkeypatch: pytest.MonkeyPatch) -> None:
    engine, _ = create_engine()
    monkeypatch.setattr(pickle, "loads", lambda *_a, **_k: pytest.fail("pickle.loads was called"))
    transmission = {"type": "append_entries", "term": 1, "commit_index": 1, "prevLogIdx": 1, "prevLogTerm": 0}
    with pytest.raises(PickleDisabled):
        engine.deliver("b", {**transmission, "transmission": "finish", "data": ""})


def test_tick_starts_election_only_on_request() -> None:
    engine, sent = create_engine()
    for _ in range(10):
        engine.tick()
    assert engine.term == 0
    assert sent == []
    engine.tick(campaign=True)
    assert engine.is_candidate
    assert engine.term == engine.wal.term == 1
    assert engine.wal.voted_for == "a"
    assert sorted((peer, message["type"]) for peer, message in sent) == [("b", "request_vote"), ("c", "request_vote")]


def create_leader() -> tuple[Engine, list[Any]]:
    engine, sent = create_engine()
    engine.tick(campaign=True)
    engine.deliver("b", {"type": "response_vote", "term": 1})
    assert engine.is_leader
    sent.clear()
    return engine, sent


def test_proposals_are_appended_sent_and_committed() -> None:
    engine, sent = create_leader()
    engine.queue_proposal(b"\x10one")
    engine.tick()
    assert engine.wal.entries[-1] == (b"\x10one", 3, 1)
    appended = [(peer, message["entries"]) for peer, message in sent if message["entries"]]
    assert sorted(peer for peer, _ in appended) == ["b", "c"]
    engine.deliver_ack("b", 4, True)
    engine.tick()
    assert engine.commit_index == 3


def test_ack_does_not_move_next_index_back() -> None:
    engine, _ = create_leader()
    for number in range(5):
        engine.queue_proposal(b"\x10%d" % number)
    engine.tick()
    assert engine.next_index("b") == 8
    engine.deliver_ack("b", 4, True)
    assert engine.match_index("b") == 3
    assert engine.next_index("b") == 8


def test_replayed_ack_does_not_update_last_response_time() -> None:
    """A leader with a slow disk replays old acknowledgements after its next sync."""
    engine, _ = create_leader()
    engine.queue_proposal(b"\x10x")
    engine.tick()
    response_times = engine._core._SyncObj__lastResponseTime
    before = dict(response_times)
    engine.deliver_ack("b", 4, True, is_fresh=False)
    assert engine.match_index("b") == 3
    assert response_times == before
    engine.deliver_ack("b", 4, True)
    assert response_times[Node("b")] > before[Node("b")]


def test_queued_proposals_are_dropped_on_step_down() -> None:
    engine, sent = create_leader()
    engine.queue_proposal(b"\x10late")
    engine.adopt_term(9)
    engine.tick()
    engine.drop_proposals()
    engine.tick()
    assert not engine.is_leader
    assert engine.term == 9
    assert [message for _, message in sent if message["type"] == "apply_command"] == []
    assert engine.wal.last_index == 2


def test_adopting_term_grants_no_vote() -> None:
    engine, sent = create_leader()
    engine.adopt_term(9)
    assert engine.wal.term == 9
    assert engine.wal.voted_for is None
    assert sent == []


def test_learner_receives_entries_but_does_not_count_towards_quorum() -> None:
    engine, sent = create_leader()
    engine.set_members({"a", "b", "c"}, {"d"})
    engine.set_connected("d", True)
    engine.queue_proposal(b"\x10x")
    engine.tick()
    assert "d" in {peer for peer, message in sent if message["entries"]}
    engine.deliver_ack("d", 4, True)
    engine.tick()
    assert engine.commit_index == 1
    # Promotion does not rebuild the engine, so the match index is preserved.
    engine.set_members({"a", "b", "c", "d"}, set())
    assert engine.match_index("d") == 3


def test_removed_member_is_forgotten_and_commits_continue() -> None:
    engine, _ = create_leader()
    engine.set_members({"a", "b"}, set())
    engine.queue_proposal(b"\x10x")
    engine.tick()
    engine.deliver_ack("b", 4, True)
    engine.tick()
    assert engine.commit_index == 3
    assert engine.match_index("c") == 0


def test_restarted_engine_resumes_at_applied_index() -> None:
    files = FaultyFiles()
    wal = Wal.open(files, "/wal", node_id="1")
    wal.append(b"\x01", 1, 0)
    for index in range(2, 31):
        wal.append(b"\x10x", index, 1)
    engine = Engine(
        "a",
        wal,
        20,
        clock=SystemClock(),
        heartbeat_s=0.1,
        quorum_timeout_s=1.0,
        emit=lambda _peer, _message: None,
        members_changed=lambda: None,
    )
    engine.tick()
    assert engine.commit_index == 20
    assert wal.first_index == 1
    assert wal.last_index == 30


def test_engine_uses_private_copy_of_syncobj() -> None:
    engine, _ = create_engine()
    assert not isinstance(engine._core, SyncObj)
    assert isinstance(engine._node("b"), Node)
