"""Sessions and exactly-once execution in the state machine."""

from __future__ import annotations

import pytest

from kvstore.protocol.model import (
    Add,
    AddResult,
    CloseSession,
    DoneResult,
    ExpireSessions,
    KeepSession,
    OpenSession,
    Put,
    Range,
    SessionResult,
)
from kvstore.server.assembly import open_machine
from kvstore.state import sessions
from kvstore.state.machine import NOOP
from kvstore.state.sessions import TTL_MS
from kvstore.state.storage import layout
from tests.kvstore.state.model import Call, error_code
from tests.kvstore.state.node import StateNode

INCREMENT = Add(b"n", 1)


class Node(StateNode):
    def open(self, at_ms: int = 0) -> int:
        [result] = self.apply(OpenSession(), at_ms=at_ms)
        assert isinstance(result, SessionResult)
        return result.session


@pytest.fixture
def node() -> Node:
    return Node()


def test_abandoned_sessions_expire_in_id_order_even_if_ids_wrap_around(monkeypatch: pytest.MonkeyPatch) -> None:
    """A restarted replica does not know the order in which they were opened."""
    monkeypatch.setattr(sessions, "EXPIRED_PER_ENTRY_MAX", 1)
    table = sessions.Sessions()
    table.begin(1, 0)
    ids = [table.open(low_bits, owner=7).id for low_bits in (0xFFFF, 0)]
    assert table.abandoned_ids(lambda owner: True) == [min(ids)]


def test_session_id_is_derived_from_log_position(node: Node) -> None:
    first, _, second = node.apply(OpenSession(), Put(b"a", b""), OpenSession())
    assert (first.session >> 16, first.ttl_ms) == (1, TTL_MS)
    assert second == SessionResult(1 << 16 | (first.session + 2) % (1 << 16), TTL_MS)
    assert node.open() >> 16 == 2


def test_retry_gets_identical_response_and_changes_nothing(node: Node) -> None:
    session = node.open()
    call = Call(INCREMENT, session, 1, 1)
    [first] = node.apply_raw(call)
    assert node.apply_raw(call, call) == [first, first]
    node.restart()
    assert node.apply_raw(call) == [first]
    assert node.value(b"n") == b"1"


def test_retry_gets_cached_error(node: Node) -> None:
    session = node.open()
    [first] = node.apply_raw(Call(Add(b"n", -1, min=0), session, 1, 1))
    node.apply(Put(b"n", b"5"))
    assert node.apply_raw(Call(Add(b"n", -1, min=0), session, 1, 1)) == [first]
    assert node.value(b"n") == b"5"


def test_sequence_numbers_may_arrive_out_of_order(node: Node) -> None:
    session = node.open()
    responses = node.apply(*[Call(INCREMENT, session, seq, 1) for seq in (3, 1, 7, 2, 3, 7)])
    assert [response.value for response in responses] == [1, 2, 3, 4, 1, 3]


def test_acknowledged_request_is_rejected_as_stale(node: Node) -> None:
    session = node.open()
    node.apply(Call(INCREMENT, session, 1, 1), Call(INCREMENT, session, 2, 1))
    [third] = node.apply(Call(INCREMENT, session, 3, 3))
    assert third.value == 3
    for seq in (1, 2):
        assert error_code(node.apply(Call(INCREMENT, session, seq, 1))[0]) == "stale_sequence"
    assert node.apply(Call(INCREMENT, session, 3, 1)) == [third]
    # Acknowledging a number that was never used makes it stale as well.
    assert error_code(node.apply(Call(INCREMENT, session, 9, 10))[0]) == "stale_sequence"
    assert node.value(b"n") == b"3"


@pytest.mark.parametrize("seq", [0, -1])
def test_sequence_numbers_start_at_1(node: Node, seq: int) -> None:
    assert error_code(node.apply(Call(INCREMENT, node.open(), seq, 0))[0]) == "invalid_request"
    assert node.value(b"n") is None


def test_request_with_unknown_session_is_not_executed(node: Node) -> None:
    for request in (INCREMENT, KeepSession(), CloseSession(), OpenSession()):
        assert error_code(node.apply(Call(request, 99, 1, 1))[0]) == "session_expired"
    for request in (KeepSession(), CloseSession()):
        assert error_code(node.apply(request)[0]) == "session_expired"
    assert node.value(b"n") is None
    assert node.machine.describe(False)["sessions"] == 0


def test_requests_without_session_are_not_deduplicated(node: Node) -> None:
    node.apply(INCREMENT, INCREMENT)
    assert node.value(b"n") == b"2"


def test_closed_session_is_reported_as_expired(node: Node) -> None:
    session = node.open()
    assert node.apply(Call(INCREMENT, session, 1, 1), Call(CloseSession(), session))[1] == SessionResult(
        session, TTL_MS
    )
    assert error_code(node.apply(Call(INCREMENT, session, 1, 1))[0]) == "session_expired"
    node.restart()
    assert error_code(node.apply(Call(INCREMENT, session, 2, 1))[0]) == "session_expired"
    assert node.machine.describe(False)["sessions"] == 0


def test_keep_session_renews_and_acknowledges(node: Node) -> None:
    session = node.open()
    node.apply(Call(INCREMENT, session, 1, 1))
    assert node.apply(Call(KeepSession(), session, 0, 2), at_ms=TTL_MS - 1) == [SessionResult(session, TTL_MS)]
    assert node.apply(ExpireSessions(), at_ms=2 * TTL_MS - 2) == [DoneResult(1, 0)]
    assert error_code(node.apply(Call(INCREMENT, session, 1, 1))[0]) == "stale_sequence"


def test_retried_open_creates_one_session(node: Node) -> None:
    session = node.open()
    call = Call(OpenSession(), session, 1, 1)
    assert node.apply(call) == node.apply(call)
    assert node.machine.describe(False)["sessions"] == 2


def test_overdue_session_lives_until_expiry_is_applied(node: Node) -> None:
    idle = node.open(at_ms=1000)
    busy = node.open(at_ms=1000)
    node.apply(Call(INCREMENT, busy, 1, 1), at_ms=30_000)
    assert not node.machine.expiry_due(999 + TTL_MS)
    assert node.machine.expiry_due(1000 + TTL_MS)
    assert node.apply(ExpireSessions(), at_ms=999 + TTL_MS) == [DoneResult(1, 0)]
    # The session is overdue but has not been expired, so this request renews it.
    node.apply(Call(INCREMENT, idle, 1, 1), at_ms=1000 + TTL_MS)
    assert node.apply(ExpireSessions(), at_ms=30_000 + TTL_MS) == [DoneResult(2, 1)]
    assert error_code(node.apply(Call(INCREMENT, busy, 2, 1))[0]) == "session_expired"
    assert error_code(node.apply(Call(INCREMENT, idle, 2, 1))[0]) == ""
    node.restart()
    assert node.machine.describe(False)["sessions"] == 1


def test_every_kind_of_request_renews_its_session(node: Node) -> None:
    session = node.open()
    for number, call in enumerate(
        [
            Call(INCREMENT, session, 1, 1),
            Call(INCREMENT, session, 1, 1),  # retried
            Call(INCREMENT, session, 1, 2),  # stale
            Call(Add(b"n", 1, max=0), session, 2, 2),  # rejected
            Call(Range(b"n"), session, 3, 2),
        ],
        1,
    ):
        now_ms = number * (TTL_MS - 1)
        assert node.apply(ExpireSessions(), call, at_ms=now_ms)[0].count == 0
    node.restart()
    assert node.machine.describe(False)["sessions"] == 1


def test_sessions_expired_per_entry_are_limited(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "EXPIRED_PER_ENTRY_MAX", 2)
    node.apply(OpenSession(), OpenSession())
    (youngest,) = node.apply(OpenSession(), at_ms=1)
    assert node.apply(ExpireSessions(), at_ms=TTL_MS + 1) == [DoneResult(0, 2)]
    assert node.machine.expiry_due(TTL_MS + 1)
    assert error_code(node.apply(Call(INCREMENT, youngest.session, 1, 1))[0]) == ""
    assert not node.machine.expiry_due(TTL_MS + 1)


def test_session_count_is_limited(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 2)
    responses = node.apply(OpenSession(), OpenSession(), OpenSession())
    assert [error_code(response) for response in responses] == ["", "", "too_many_sessions"]
    node.apply(Call(CloseSession(), responses[0].session))
    assert error_code(node.apply(OpenSession())[0]) == ""


def test_cached_responses_are_limited_by_count(node: Node) -> None:
    session = node.open()
    node.apply(*[Call(INCREMENT, session, seq, 1) for seq in range(1, 1025)])
    [full] = node.apply(Call(INCREMENT, session, 1025, 1))
    assert full.code == "session_full"
    assert node.apply(Call(INCREMENT, session, 1024, 1))[0].value == 1024  # a retry still gets its response
    node.restart()
    assert node.apply(Call(INCREMENT, session, 1025, 1)) == [full]
    assert node.apply(Call(INCREMENT, session, 1025, 2))[0].value == 1025


def test_cached_responses_are_limited_by_size(node: Node) -> None:
    session = node.open()
    node.apply(Put(b"big", bytes(1024 * 1024)))
    responses = node.apply(*[Call(Range(b"big"), session, seq, 1) for seq in range(1, 6)])
    assert [error_code(response) for response in responses] == ["", "", "", "", "session_full"]
    node.restart()
    assert error_code(node.apply(Call(Range(b"big"), session, 5, 1))[0]) == "session_full"
    assert error_code(node.apply(Call(Range(b"big"), session, 5, 2))[0]) == ""


def test_outcomes_are_deleted_once_sessions_are_snapshotted(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "_DIRTY_ENTRIES_MAX", 10)
    monkeypatch.setattr(sessions, "_TRIM_INTERVAL_ENTRIES", 8)
    idle = node.open()
    busy = node.open()
    node.apply(Call(INCREMENT, idle, 1, 1))
    for seq in range(1, 500):
        node.apply(Call(INCREMENT, busy, seq, seq))
    node.restart()
    storage = node.disk.open("state", True)
    assert len(list(storage.scan(layout.OUTCOME, layout.family_end(layout.OUTCOME)))) < 30
    assert node.apply(Call(INCREMENT, idle, 1, 1), Call(INCREMENT, busy, 499, 1))[0].value == 1
    assert node.value(b"n") == b"500"


def test_renewals_on_idle_store_do_not_accumulate_data(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "_DIRTY_ENTRIES_MAX", 10)
    monkeypatch.setattr(sessions, "_TRIM_INTERVAL_ENTRIES", 8)
    session = node.open()
    for _ in range(500):
        node.apply(Call(KeepSession(), session))
        node.machine.apply(node.machine.applied_index + 1, 1, NOOP, b"")
    node.machine.flush()
    assert len(list(node.disk.open("state", True).scan(b"", b"\xff"))) < 40


def test_replay_skips_batch_covered_by_session_snapshot(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """The batch is kept for another session, but a restart must not revive its acknowledged responses."""
    monkeypatch.setattr(sessions, "_DIRTY_ENTRIES_MAX", 2)
    snapshotted = node.open()
    other = node.open()
    node.apply(Call(INCREMENT, snapshotted, 1, 1), Call(INCREMENT, snapshotted, 2, 2), Call(INCREMENT, other, 1, 1))
    node.machine.close()
    stored = node.disk.open("state", True).scan(layout.SESSION, layout.family_end(layout.SESSION))
    assert [key for key, _ in stored] == [layout.SESSION + layout.pack_u64(snapshotted)]
    node.machine = open_machine(node.disk.open, "state")
    assert error_code(node.apply(Call(INCREMENT, snapshotted, 1, 1))[0]) == "stale_sequence"
    assert node.apply(Call(INCREMENT, snapshotted, 2, 2), Call(INCREMENT, other, 1, 1)) == [
        AddResult(2, 2),
        AddResult(3, 3),
    ]
    assert node.value(b"n") == b"3"
