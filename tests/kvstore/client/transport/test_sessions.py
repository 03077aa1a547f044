"""The lifecycle of client sessions, which provide exactly-once writes."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator

import pytest
from msgspec import Raw

import kvstore
from bench.rig.patience import PATIENCE_S, until
from kvstore import Client, OutcomeUnknown, Refused, Unavailable
from kvstore.client.transport import call as client_call
from kvstore.client.transport import session as client_session
from kvstore.client.transport.session import KEEP_ALIVE_SLOTS, WINDOW, Session
from kvstore.protocol import codec
from kvstore.protocol.codec import Answer, ClientFrame, Failure, Read, Write
from kvstore.protocol.model import CloseSession, ErrorResult, KeepLease, KeepSession, OpenSession, Put
from kvstore.state.sessions import RESPONSES_MAX
from tests.support.fakes.server import (
    DelayedReplies,
    FakeCluster,
    FakeNode,
    apply_and_close,
    close,
    fail,
    respond,
    swallow,
)

pytestmark = pytest.mark.idle_clock


@pytest.fixture
async def kv(cluster: FakeCluster) -> AsyncIterator[Client]:
    async with kvstore.connect(cluster.endpoints) as kv:
        yield kv


def session_requests(node: FakeNode) -> list[object]:
    kinds = (OpenSession, KeepSession, CloseSession)
    mutations = [codec.decode_mutation(frame.request) for frame in node.frames if isinstance(frame, Write)]
    return [type(mutation) for mutation in mutations if isinstance(mutation, kinds)]


class _MaxBackoffRandom(random.Random):
    def random(self) -> float:
        return 1.0


def expire_sessions(cluster: FakeCluster) -> None:
    cluster.fake.sessions.clear()


async def test_reading_opens_no_session(kv: Client, node: FakeNode) -> None:
    await kv.get(b"a")
    await kv.range(prefix=b"")
    assert session_requests(node) == []


async def test_concurrent_first_writes_share_one_session(kv: Client, node: FakeNode) -> None:
    await asyncio.gather(*(kv.put(b"%d" % number, b"") for number in range(20)))
    assert session_requests(node) == [OpenSession]
    assert len({write.session for write in node.writes}) == 1
    assert sorted(write.seq for write in node.writes) == list(range(1, 21))


async def test_closing_the_client_closes_the_session(cluster: FakeCluster, node: FakeNode) -> None:
    async with kvstore.connect(cluster.endpoints) as kv:
        await kv.put(b"a", b"")
        assert len(cluster.fake.sessions) == 1
    assert session_requests(node) == [OpenSession, CloseSession]
    assert not cluster.fake.sessions


async def test_lost_open_session_request_is_retried(kv: Client, cluster: FakeCluster, node: FakeNode) -> None:
    dropped_count = 0
    original_handler = node.received

    def drop_open_session(connection: object, frame: ClientFrame) -> None:
        nonlocal dropped_count
        if isinstance(frame, Write) and frame.session == 0 and dropped_count < 2:
            dropped_count += 1
            connection.close()  # type: ignore[attr-defined]
        else:
            original_handler(connection, frame)  # type: ignore[arg-type]

    node.received = drop_open_session  # type: ignore[method-assign]
    await kv.put(b"a", b"")
    assert dropped_count == 2


@pytest.mark.parametrize("code", ["overloaded", "storage_failed", ""])
async def test_first_write_reports_why_session_could_not_be_opened(kv: Client, node: FakeNode, code: str) -> None:
    """The write itself is never sent, so it reports the error from `OpenSession`."""
    original_handler = node.received

    def reject_open_session(connection: object, frame: ClientFrame) -> None:
        if not isinstance(frame, Write):
            original_handler(connection, frame)  # type: ignore[arg-type]
        elif code:
            connection.reply(Failure(frame.id, code, "injected rejection"))  # type: ignore[attr-defined]

    node.received = reject_open_session  # type: ignore[method-assign]
    pending_write = asyncio.ensure_future(kv.put(b"b", b"", timeout=PATIENCE_S))
    text = "injected rejection" if code else "has not responded"
    for timeout_s in (0.1, 0.4, 1.6, 6.4, 25.6):  # a slow machine may miss the shorter deadlines
        with pytest.raises(Unavailable) as caught:
            await kv.put(b"a", b"", timeout=timeout_s)
        if caught.value.code == (code or "timeout") and text in caught.value.message:
            break
    assert text in caught.value.message
    assert node.address in caught.value.message
    assert caught.value.code == (code or "timeout")
    node.received = original_handler  # type: ignore[method-assign]
    if not code:
        next(iter(node.connections)).close()
    await pending_write


async def test_queued_writes_survive_open_session_timeout(cluster: FakeCluster, node: FakeNode) -> None:
    """`OpenSession` uses the client's default timeout, which must not fail calls with later deadlines."""
    original_handler = node.received

    def reject_open_session(connection: object, frame: ClientFrame) -> None:
        if isinstance(frame, Write):
            connection.reply(Failure(frame.id, "overloaded", "injected rejection"))  # type: ignore[attr-defined]
        else:
            original_handler(connection, frame)  # type: ignore[arg-type]

    node.received = reject_open_session  # type: ignore[method-assign]
    async with kvstore.connect(cluster.endpoints, timeout_s=0.1) as kv:
        put = asyncio.ensure_future(kv.put(b"a", b"", timeout=30))
        with pytest.raises(Unavailable):
            await kv.put(b"b", b"", timeout=0.4)
        node.received = original_handler  # type: ignore[method-assign]
        await put


async def test_too_many_sessions_fails_all_queued_writes(kv: Client, node: FakeNode) -> None:
    original_handler = node.received

    def reject_open_session(connection: object, frame: ClientFrame) -> None:
        if isinstance(frame, Write):
            result = codec.encode_result(ErrorResult("too_many_sessions", "100000 sessions are open"))
            connection.reply(Answer(frame.id, Raw(result)))  # type: ignore[attr-defined]
        else:
            original_handler(connection, frame)  # type: ignore[arg-type]

    node.received = reject_open_session  # type: ignore[method-assign]
    outcomes = await asyncio.gather(*(kv.put(b"a", b"") for _ in range(3)), return_exceptions=True)
    assert [outcome.code for outcome in outcomes if isinstance(outcome, Refused)] == ["too_many_sessions"] * 3
    node.received = original_handler  # type: ignore[method-assign]
    await kv.put(b"a", b"")


# --- acknowledgements -------------------------------------------------------------------------------------------------


async def test_completed_requests_are_acknowledged(kv: Client, cluster: FakeCluster, node: FakeNode) -> None:
    for number in range(5):
        await kv.put(b"%d" % number, b"")
    assert [(write.seq, write.acked_below) for write in node.writes] == [(n, n) for n in range(1, 6)]
    (session,) = cluster.fake.sessions.values()
    assert list(session.results) == [5]


async def test_requests_in_flight_are_not_acknowledged(kv: Client, node: FakeNode) -> None:
    await kv.put(b"first", b"")
    delayed = DelayedReplies()
    node.script.append(delayed)
    slow_write = asyncio.ensure_future(kv.put(b"slow", b""))
    await until(lambda: delayed.pending)
    for number in range(5):
        await kv.put(b"%d" % number, b"")
    assert [write.acked_below for write in node.writes[2:]] == [2] * 5
    delayed.release()
    await slow_write
    await kv.put(b"last", b"")
    assert node.writes[-1].acked_below == node.writes[-1].seq


async def test_abandoned_write_is_acknowledged_and_never_applied_later(
    kv: Client, cluster: FakeCluster, node: FakeNode
) -> None:
    delayed = DelayedReplies()
    node.script.extend((delayed, delayed))
    timed_out = asyncio.ensure_future(kv.put(b"late", b"", timeout=0.05))
    cancelled = asyncio.ensure_future(kv.put(b"late", b""))
    await until(lambda: len(delayed.pending) == 2)
    with pytest.raises(OutcomeUnknown):
        await timed_out
    cancelled.cancel()
    with pytest.raises(asyncio.CancelledError):
        await cancelled
    await kv.put(b"next", b"")
    assert node.writes[-1].acked_below == 3
    delayed.release()
    assert b"late" not in cluster.fake.records


async def test_retries_do_not_acknowledge_themselves(kv: Client, node: FakeNode) -> None:
    rng = random.Random(7)
    for _ in range(60):
        node.script.append(rng.choice((respond, apply_and_close, close, fail("overloaded"), fail("unavailable"))))
    results = await asyncio.gather(*(kv.add(b"n", 1, timeout=20) for _ in range(200)))
    assert sorted(result.value for result in results) == list(range(1, 201))
    assert all(write.acked_below <= write.seq for write in node.writes)


def test_acked_below_tracks_out_of_order_responses() -> None:
    rng = random.Random(1)
    session = Session(5)
    in_flight: set[int] = set()
    for _ in range(5000):
        if in_flight and rng.random() < 0.5:
            seq = rng.choice(sorted(in_flight))
            in_flight.remove(seq)
            session.acknowledge(seq)
        else:
            in_flight.add(session.allocate_seq())
        assert session.acked_below == min(in_flight, default=session.next_seq)
    for seq in sorted(in_flight):
        session.acknowledge(seq)
    assert not session._acked_out_of_order


# --- limits -----------------------------------------------------------------------------------------------------------


async def test_full_window_blocks_callers(kv: Client, node: FakeNode) -> None:
    await kv.put(b"first", b"")
    delayed = DelayedReplies()
    node.always = delayed
    calls = [asyncio.ensure_future(kv.put(b"%d" % number, b"")) for number in range(WINDOW + 100)]
    await until(lambda: len(delayed.pending) == WINDOW)
    assert len(node.writes) == WINDOW + 1
    node.always = None
    delayed.release()
    await asyncio.gather(*calls)
    sent = [(write.seq, write.acked_below) for write in node.writes]
    assert all(seq - acked_below < WINDOW for seq, acked_below in sent)


async def test_keep_alives_do_not_wait_behind_a_full_window(
    kv: Client, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_session, "WINDOW", 4)
    monkeypatch.setattr(client_session, "KEEP_ALIVE_SLOTS", 2)
    await kv.put(b"first", b"")
    node.always = swallow
    calls: list[asyncio.Future[object]] = []
    calls += [asyncio.ensure_future(kv.put(b"%d" % number, b"")) for number in range(10)]
    calls += [asyncio.ensure_future(kv.keep_lease(7)) for _ in range(5)]
    await until(lambda: len(node.writes) >= 1 + 4 + 2)
    assert [type(codec.decode_mutation(write.request)) for write in node.writes] == [Put] * 5 + [KeepLease] * 2
    assert all(write.seq - write.acked_below < 4 + 2 for write in node.writes)
    for call in calls:
        call.cancel()
    await asyncio.gather(*calls, return_exceptions=True)


def test_response_cache_covers_client_window() -> None:
    assert WINDOW + KEEP_ALIVE_SLOTS == RESPONSES_MAX


async def test_queued_write_that_times_out_is_never_sent(kv: Client, node: FakeNode) -> None:
    await kv.put(b"first", b"")
    node.always = swallow
    sent = [asyncio.ensure_future(kv.put(b"%d" % number, b"", timeout=PATIENCE_S)) for number in range(WINDOW)]
    await until(lambda: len(node.writes) == WINDOW + 1)
    queued = [asyncio.ensure_future(kv.put(b"in line", b"", timeout=0.1)) for _ in range(10)]
    outcomes = await asyncio.gather(*queued, return_exceptions=True)
    assert [outcome.code for outcome in outcomes if isinstance(outcome, Unavailable)] == ["timeout"] * 10
    for call in sent:
        call.cancel()
    await asyncio.wait(sent)
    assert len(node.writes) == WINDOW + 1


async def test_cancelled_queued_write_is_never_sent(
    kv: Client, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_session, "WINDOW", 1)
    await kv.put(b"first", b"")
    delayed = DelayedReplies()
    node.script.append(delayed)
    calls = [asyncio.ensure_future(kv.put(b"%d" % number, b"")) for number in range(3)]
    await until(lambda: delayed.pending)
    calls[1].cancel()
    delayed.release()
    await calls[0]
    await calls[2]
    assert len(node.writes) == 3
    assert calls[1].cancelled()


async def test_write_queue_is_bounded(kv: Client, node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_session, "WINDOW", 4)
    monkeypatch.setattr(client_session, "QUEUED_MAX", 4)
    await kv.put(b"first", b"")
    node.always = swallow
    calls = [asyncio.ensure_future(kv.put(b"%d" % number, b"", timeout=0.2)) for number in range(8)]
    await until(lambda: len(node.writes) == 5)
    with pytest.raises(Unavailable) as caught:
        await kv.put(b"one too many", b"")
    assert caught.value.code == "overloaded"
    await asyncio.gather(*calls, return_exceptions=True)
    node.always = None
    await kv.put(b"again", b"")


async def test_bytes_in_flight_are_limited(kv: Client, node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_session, "IN_FLIGHT_BYTES_MAX", 1_000_000)
    await kv.put(b"first", b"")
    delayed = DelayedReplies()
    node.script.extend([delayed] * 3)
    calls = [asyncio.ensure_future(kv.put(b"%d" % number, bytes(400_000))) for number in range(6)]
    await until(lambda: len(delayed.pending) == 3)
    assert len(node.writes) == 4
    delayed.release()
    await asyncio.gather(*calls)
    assert kv._submitter.loop_state().sessions._in_flight_bytes == 0


async def test_write_is_retried_while_session_is_full(kv: Client, node: FakeNode) -> None:
    def reply_session_full(node: FakeNode, connection: object, frame: Write | Read) -> None:
        result = codec.encode_result(ErrorResult("session_full", "1024 unacknowledged results"))
        connection.reply(Answer(frame.id, Raw(result)))  # type: ignore[attr-defined]

    node.script.extend((reply_session_full, reply_session_full))
    assert (await kv.add(b"n", 1)).value == 1
    assert len({write.seq for write in node.writes}) == 1


# --- expiry ---------------------------------------------------------------------------------------------------------


async def test_expired_session_is_replaced(kv: Client, cluster: FakeCluster, node: FakeNode) -> None:
    await kv.add(b"n", 1)
    expire_sessions(cluster)
    results = await asyncio.gather(*(kv.add(b"n", 1) for _ in range(20)))
    assert sorted(result.value for result in results) == list(range(2, 22))
    assert session_requests(node).count(OpenSession) == 2
    old_session = node.writes[0].session
    new_sessions = {write.session for write in node.writes[21:]}
    assert old_session not in new_sessions
    assert len(new_sessions) == 1


async def test_in_doubt_write_is_not_retried_after_session_expires(
    kv: Client, cluster: FakeCluster, node: FakeNode
) -> None:
    await kv.put(b"first", b"")

    def apply_expire_and_close(node: FakeNode, connection: object, frame: Write | Read) -> None:
        apply_and_close(node, connection, frame)  # type: ignore[arg-type]
        expire_sessions(cluster)

    node.script.append(apply_expire_and_close)
    with pytest.raises(OutcomeUnknown):
        await kv.add(b"n", 1)
    assert cluster.fake.records[b"n"].value == b"1"
    assert (await kv.add(b"n", 1)).value == 2


async def test_session_expiry_fails_only_in_doubt_writes(
    kv: Client, cluster: FakeCluster, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await kv.put(b"first", b"")
    # Delay retries: a rejected write that was resent on the broken connection would also be in doubt.
    monkeypatch.setattr(client_call, "BACKOFF_MIN_S", client_call.BACKOFF_MAX_S)
    monkeypatch.setattr(kv._submitter.loop_state().dispatcher, "_rng", _MaxBackoffRandom())

    # Two writes are rejected. The other three get no response before the connection closes, so they are in doubt.
    def close_and_expire(node: FakeNode, connection: object, frame: Write | Read) -> None:
        close(node, connection, frame)  # type: ignore[arg-type]
        expire_sessions(cluster)

    node.script.extend((swallow, swallow, fail("overloaded"), fail("overloaded"), close_and_expire))
    outcomes = await asyncio.gather(*(kv.add(b"n", 1) for _ in range(5)), return_exceptions=True)
    unknown = [outcome for outcome in outcomes if isinstance(outcome, OutcomeUnknown)]
    successes = [outcome for outcome in outcomes if isinstance(outcome, kvstore.AddResult)]
    assert (len(unknown), len(successes)) == (3, 2)
    assert cluster.fake.records[b"n"].value == b"2"


async def test_idle_session_is_renewed(kv: Client, cluster: FakeCluster, node: FakeNode) -> None:
    cluster.fake.session_ttl_ms = 60
    await kv.put(b"a", b"")
    await until(lambda: session_requests(node).count(KeepSession) >= 3)
    assert session_requests(node).count(OpenSession) == 1


async def test_busy_session_is_not_renewed(kv: Client, node: FakeNode) -> None:
    """Renewal is triggered manually, so that a slow machine cannot make the session appear idle."""
    for _ in range(3):
        await kv.put(b"a", b"")
        kv._submitter.loop_state().sessions._renew()
    await kv.put(b"a", b"")
    assert KeepSession not in session_requests(node)
    for _ in range(2):
        kv._submitter.loop_state().sessions._renew()
    await until(lambda: KeepSession in session_requests(node))


async def test_client_recovers_from_failed_renewal(kv: Client, cluster: FakeCluster, node: FakeNode) -> None:
    cluster.fake.session_ttl_ms = 60
    await kv.put(b"a", b"")
    expire_sessions(cluster)
    await until(lambda: KeepSession in session_requests(node))
    await kv.put(b"a", b"")


# --- closing ----------------------------------------------------------------------------------------------------------


async def test_close_fails_pending_calls(cluster: FakeCluster, node: FakeNode) -> None:
    kv = await kvstore.connect(cluster.endpoints)
    await kv.put(b"first", b"")
    node.always = swallow
    write = asyncio.ensure_future(kv.put(b"a", b""))
    read = asyncio.ensure_future(kv.get(b"a"))
    await until(lambda: len(node.writes) == 2 and node.reads)
    await kv.close()
    with pytest.raises(OutcomeUnknown):
        await write
    with pytest.raises(Unavailable) as caught:
        await read
    assert caught.value.code == "closed"
    with pytest.raises(Unavailable) as caught:
        await kv.put(b"a", b"")
    assert caught.value.code == "closed"
    await kv.close()


async def test_closing_works_without_a_reachable_node() -> None:
    async with FakeCluster(1) as cluster:
        endpoints = cluster.endpoints
    kv = await kvstore.connect(endpoints)
    write = asyncio.ensure_future(kv.put(b"a", b""))
    await until(lambda: kv._submitter.loop_state().pool._waiters)
    await kv.close()
    with pytest.raises(Unavailable) as caught:
        await write
    assert caught.value.code == "closed"


async def test_unused_client_can_be_closed() -> None:
    kv = kvstore.connect("127.0.0.1:1")
    await kv.close()
    with pytest.raises(Unavailable):
        await kv.get(b"a")
