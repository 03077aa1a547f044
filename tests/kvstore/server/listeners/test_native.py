"""The native listener on a simulated network: handshake, invalid input, ordering, flow control and shutdown."""

from __future__ import annotations

import itertools

import pytest
from msgspec import Raw

from kvstore.protocol import codec, model
from kvstore.server.access.authentication import key_revoked_error
from kvstore.server.listeners import native
from kvstore.server.listeners.throttle import QUEUE_TIMEOUT_S, QUEUED_BYTES_MAX
from kvstore.server.requests.replies import Reply
from kvstore.system.rate_limited_log import LOG_INTERVAL_S
from tests.kvstore.server.listeners.native_setup import ADDRESS, Setup

PUT = Raw(codec.encode_request(model.Put(b"k", b"v")))


@pytest.fixture
def setup() -> Setup:
    return Setup()


def write(request_id: int, value: bytes = b"v") -> codec.Write:
    return codec.Write(request_id, 1, request_id, 1, Raw(codec.encode_request(model.Put(b"k", value))))


def test_pipelined_requests_may_complete_out_of_order(setup: Setup) -> None:
    caller = setup.connect()
    caller.send(write(1), write(2), write(3))
    setup.world.advance(0.1)
    assert [frame.id for frame, _, _ in setup.node.requests] == [1, 2, 3]
    setup.node.respond(2)
    setup.node.respond(0)
    setup.node.respond(0)
    setup.world.advance(0.1)
    assert [frame.id for frame in caller.frames] == [3, 1, 2]
    assert caller.read_count == 1, "responses from one iteration should share a write"


def test_frames_may_arrive_byte_by_byte(setup: Setup) -> None:
    caller = setup.connect()
    for byte in codec.encode_frame(write(5)):
        caller.transport.write(bytes([byte]))
        setup.world.advance(0.01)
    assert [frame.id for frame, _, _ in setup.node.requests] == [5]


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (codec.encode_frame(write(1)), "malformed_frame"),  # before the handshake
        (b"\x7f\xff\xff\xff", "frame_too_large"),
        (b"\x00\x00\x10\x01", "frame_too_large"),  # over the size limit before authentication
        (b"\x00\x00\x00\x03\x92\x63\x01", "unknown_request"),
        (b"\x00\x00\x00\x05\x94\x01\x01\x01\xa0", "unknown_request"),
        (b"\x00\x00\x00\x02\xc1\xc1", "malformed_frame"),
        (b"\x00\x00\x00\x00", "malformed_frame"),
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", "frame_too_large"),
        (codec.encode_frame(codec.Hello(1, 2, "theirs")), "wrong_cluster"),
    ],
)
def test_junk_closes_its_connection_and_no_other(setup: Setup, data: bytes, code: str) -> None:
    good = setup.connect()
    bad = setup.connect(send_hello=False)
    bad.transport.write(data)
    setup.world.advance(0.1)
    assert (bad.failure().id, bad.failure().code) == (0, code)
    assert bad.is_closed
    assert setup.invalid_input() == {code: 1}
    assert setup.node.requests == []
    good.send(write(1))
    setup.world.advance(0.1)
    setup.node.respond()
    setup.world.advance(0.1)
    assert [frame.id for frame in good.frames] == [1]
    assert setup.listener.stats().connections == 1


def test_hello_during_startup_is_not_counted_as_invalid(setup: Setup) -> None:
    setup.node.is_starting = True
    early = setup.connect(send_hello=False)
    early.send(codec.Hello(1, codec.PROTOCOL_VERSION))
    setup.world.advance(0.1)
    assert early.failure().code == "unavailable"
    assert early.is_closed
    assert (setup.invalid_input(), setup.log.events) == ({}, [])


def test_deadline_check_before_flush_does_not_drop_a_rejection(setup: Setup) -> None:
    def reject(frame, reply, connection=None) -> None:
        reply(codec.Failure(0, "unauthenticated", "wrong secret"))
        setup.listener._sweep()

    setup.listener.handle = reject
    caller = setup.connect(send_hello=False)
    caller.send(codec.Hello(1, codec.PROTOCOL_VERSION))
    setup.world.advance(0.1)
    assert [frame.code for frame in caller.frames] == ["unauthenticated"]
    assert caller.is_closed


@pytest.mark.parametrize("frame", [codec.Hello(2, 2), write(0), write(-3)])
def test_duplicate_hello_or_non_positive_id_is_malformed(setup: Setup, frame: codec.ClientFrame) -> None:
    caller = setup.connect()
    caller.send(frame)
    setup.world.advance(0.1)
    assert caller.failure().code == "malformed_frame"
    assert caller.is_closed


def test_only_requests_before_junk_are_handled(setup: Setup) -> None:
    caller = setup.connect()
    caller.transport.write(codec.encode_frame(write(1)) + b"\x00\x00\x00\x02\xc1\xc1" + codec.encode_frame(write(2)))
    setup.world.advance(0.1)
    assert [frame.id for frame, _, _ in setup.node.requests] == [1]
    setup.node.respond()  # the client is gone, so nothing happens
    setup.world.advance(0.1)
    assert caller.is_closed


def test_junk_connections_are_counted_and_logging_is_rate_limited(setup: Setup) -> None:
    for _ in range(300):
        setup.connect(send_hello=False).transport.write(b"\x7f\xff\xff\xff")
        setup.world.advance(0.01)
    assert setup.invalid_input() == {"frame_too_large": 300}
    lines = [fields for _, event, fields in setup.log.events if event == "connection_refused"]
    assert len(lines) <= 1 + 300 * 0.11 / LOG_INTERVAL_S
    suppressed = lines[-1]["suppressed"]
    assert suppressed > 50, "the log should report how many messages were suppressed"
    assert lines[0]["code"] == "frame_too_large"


def test_connection_without_hello_times_out(setup: Setup) -> None:
    caller = setup.connect(send_hello=False)
    setup.world.advance(native.HELLO_TIMEOUT_S - 1)
    assert not caller.is_closed
    setup.world.advance(3)
    assert caller.is_closed
    assert setup.invalid_input() == {"malformed_frame": 1}


def test_idle_connection_stays_open(setup: Setup) -> None:
    caller = setup.connect()
    setup.world.advance(3600)
    assert not caller.is_closed


def test_reading_pauses_at_in_flight_request_limit(setup: Setup) -> None:
    caller = setup.connect()
    total = 3 * native.IN_FLIGHT_MAX
    for request_id in range(1, total + 1):
        caller.send(write(request_id))
        if request_id % 64 == 0:
            setup.world.advance(0.01)
    setup.world.advance(1.0)
    in_flight = len(setup.node.requests)
    assert native.IN_FLIGHT_MAX <= in_flight < total
    response_count = 0
    while setup.node.requests:
        setup.node.respond()
        response_count += 1
        if not setup.node.requests:
            setup.world.advance(0.1)
    setup.world.advance(1.0)
    assert response_count == total
    assert [frame.id for frame in caller.frames] == list(range(1, total + 1))


class ThrottledSetup(Setup):
    """A rate-limited listener. `serve` responds to requests as they arrive, and records their ids and times."""

    def __init__(self, rate: int) -> None:
        super().__init__()
        self.listener.rate = rate
        self.ids: list[int] = []
        self.times_s: list[float] = []

    def serve(self, seconds: float) -> None:
        deadline = self.world.now_s + seconds
        while self.world.now_s < deadline:
            self.world.advance(0.01)
            while self.node.requests:
                frame = self.node.requests[0][0]
                self.ids.append(frame.id)
                self.times_s.append(self.world.now_s)
                if isinstance(frame, (codec.WatchCredit, codec.WatchCancel)):
                    self.node.requests.pop(0)
                else:
                    self.node.respond()


def test_connection_never_exceeds_its_rate_even_in_bursts() -> None:
    setup = ThrottledSetup(20)
    caller = setup.connect()
    other = setup.connect()
    setup.serve(3.0)  # the bucket holds only one second of tokens
    caller.send(*(write(request_id) for request_id in range(1, 56)))
    setup.serve(1.9)
    assert setup.ids == list(range(1, len(setup.ids) + 1))
    assert 20 + 36 <= len(setup.ids) + 2 <= 20 + 39
    assert sum(at_s < setup.times_s[0] + 0.02 for at_s in setup.times_s) == 20
    assert max(b - a for a, b in itertools.pairwise(setup.times_s)) < 0.07, "requests should be evenly paced"
    assert setup.listener.stats().throttled == 1
    other.send(write(1))
    setup.serve(0.1)
    assert setup.ids.count(1) == 2, "each connection should have its own limit"
    setup.serve(1.0)
    assert len(setup.ids) == 56
    assert [frame.id for frame in caller.frames] == list(range(1, 56))
    assert all(isinstance(frame, codec.Answer) for frame in caller.frames)


def test_requests_within_rate_are_not_delayed() -> None:
    setup = ThrottledSetup(20)
    caller = setup.connect()
    for request_id in range(1, 100):
        setup.world.advance(0.051)
        caller.send(write(request_id))
        setup.world.advance(0.001)
        assert [frame.id for frame, _, _ in setup.node.requests] == [request_id]
        setup.node.respond()
    assert setup.listener.stats().throttled == 0


def test_reconnecting_does_not_bypass_rate_limit() -> None:
    setup = ThrottledSetup(20)
    started_at = setup.world.now_s
    connection_count = 20
    for _ in range(connection_count):
        caller = setup.connect()
        caller.send(*(write(request_id) for request_id in range(1, 301)))
        setup.serve(0.5)
        caller.transport.abort()
    elapsed_s = setup.world.now_s - started_at
    assert 0.7 * 20 * elapsed_s < len(setup.ids) <= 20 * elapsed_s + connection_count


def test_keep_alives_overtake_throttled_requests() -> None:
    setup = ThrottledSetup(20)
    caller = setup.connect()
    keep_alive = codec.Write(5002, 1, 9, 1, Raw(codec.encode_request(model.KeepLease(7))))
    caller.send(*(write(request_id) for request_id in range(1, 2001)), codec.StatusRequest(5001), keep_alive)
    setup.serve(0.3)
    assert {5001, 5002} <= set(setup.ids[:4])
    caller.send(codec.StatusRequest(5003, digest=True), codec.StatusRequest(5004))
    setup.serve(0.3)
    assert 5003 not in setup.ids, "a digest request should not be prioritised"
    assert 5004 in setup.ids
    assert len(setup.ids) <= 3 + 1 + 20 * 0.9


def test_expired_request_is_rejected_without_using_token() -> None:
    setup = ThrottledSetup(20)
    caller = setup.connect()
    read = codec.Read(201, 0, 0, Raw(codec.encode_request(model.Range(b"k"))))
    caller.send(*(write(request_id) for request_id in range(1, 201)), read)
    setup.serve(QUEUE_TIMEOUT_S + 0.2)
    served_count = len(setup.ids)
    assert setup.ids == list(range(1, served_count + 1))
    assert 38 <= served_count <= 46
    failures = [frame for frame in caller.frames if isinstance(frame, codec.Failure)]
    assert {frame.id for frame in failures} | set(setup.ids) == set(range(1, 202))
    assert {frame.code for frame in failures} == {"overloaded"}
    assert "20 requests per second" in failures[0].message
    outcomes = {(kind, outcome): count for kind, outcome, count in setup.listener.stats().responses}
    assert outcomes["write", "overloaded"] == 200 - served_count
    assert outcomes["read", "overloaded"] == 1
    caller.send(write(999))
    setup.serve(0.06)
    assert setup.ids[-1] == 999


def test_throttled_watch_credit_and_cancel_are_delivered_in_order() -> None:
    setup = ThrottledSetup(1)
    caller = setup.connect()
    watch = codec.Watch(2, b"k", None, 0, False, True, True, False, 1 << 20)
    caller.send(write(1), watch, codec.WatchCancel(2), codec.WatchCredit(3, 10))
    setup.serve(QUEUE_TIMEOUT_S + 0.2)
    assert setup.ids == [1, 2, 2, 3]
    # Credit and cancel frames have no response to carry an error, so they are handled even when others are rejected.
    caller.frames.clear()
    caller.send(*(write(request_id) for request_id in range(10, 20)), watch, codec.WatchCancel(2))
    caller.send(codec.WatchCredit(3, 10))
    setup.serve(QUEUE_TIMEOUT_S + 0.2)
    rejected = [frame.id for frame in caller.frames if isinstance(frame, codec.Failure)]
    assert rejected[-1] == 2
    assert setup.ids[-2:] == [2, 3]
    assert len(rejected) + len(setup.ids) == 4 + 13


def test_size_of_throttled_requests_is_bounded() -> None:
    setup = ThrottledSetup(1)
    caller = setup.connect()
    caller.transport.set_write_buffer_limits(1 << 30)
    for request_id in range(1, 61):
        caller.send(write(request_id, bytes(1_000_000)))
    setup.serve(1.0)
    unread_bytes = caller.transport.get_write_buffer_size()
    assert unread_bytes > 60_000_000 - QUEUED_BYTES_MAX - 3_000_000
    setup.serve(20 * QUEUE_TIMEOUT_S)
    assert caller.transport.get_write_buffer_size() == 0
    assert {frame.id for frame in caller.frames} == set(range(1, 61))
    assert 10 <= len(setup.ids) <= 20, "requests should still be served at the configured rate"


def test_throttled_requests_respect_backpressure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(native, "IN_FLIGHT_MAX", 5)
    setup = ThrottledSetup(100)
    caller = setup.connect()
    setup.world.advance(1.0)
    caller.send(*(write(request_id) for request_id in range(1, 21)))
    setup.world.advance(0.5)
    assert len(setup.node.requests) == 5
    assert setup.listener.stats().throttled == 0, "the in-flight limit should not count as throttling"
    setup.listener.set_backpressure(True)
    for _ in range(5):
        setup.node.respond()
    setup.world.advance(0.5)
    assert setup.node.requests == []
    setup.listener.set_backpressure(False)
    setup.world.advance(0.001)
    assert len(setup.node.requests) == 5, "handling should resume immediately"
    setup.node.respond()
    setup.world.advance(0.001)
    assert [frame.id for frame, _, _ in setup.node.requests] == list(range(7, 12))
    setup.serve(0.1)
    assert [frame.id for frame in caller.frames] == list(range(1, 21))


def test_junk_after_throttled_requests_ends_connection() -> None:
    for junk in (codec.encode_frame(codec.Hello(1, 2)), codec.encode_frame(write(-1)), b"\x00\x00\x00\x02\xc1\xc1"):
        setup = ThrottledSetup(20)
        caller = setup.connect()
        caller.send(*(write(request_id) for request_id in range(1, 10)))
        setup.serve(0.05)
        caller.transport.write(junk)
        setup.serve(1.0)
        assert caller.failure().code == "malformed_frame"
        assert caller.is_closed
        assert setup.invalid_input() == {"malformed_frame": 1}
        assert len(setup.ids) <= 9


def test_stopping_listener_rejects_throttled_requests() -> None:
    setup = ThrottledSetup(20)
    caller = setup.connect()
    caller.send(*(write(request_id) for request_id in range(1, 101)))
    setup.serve(0.5)
    setup.listener.stop_accepting()
    setup.world.advance(0.1)
    failures = [frame for frame in caller.frames if isinstance(frame, codec.Failure)]
    assert {frame.code for frame in failures} == {"shutting_down"}
    assert len(failures) + len(setup.ids) == 100
    closed: list[bool] = []
    setup.listener.close(lambda: closed.append(True))
    setup.world.advance(1.0)
    assert closed == [True]


def test_reading_pauses_at_in_flight_byte_limit(setup: Setup) -> None:
    caller = setup.connect()
    for request_id in range(1, 31):
        caller.send(write(request_id, b"x" * 1_000_000))
        setup.world.advance(0.1)
    assert 8 <= len(setup.node.requests) <= 10
    handled_ids: list[int] = []
    for request_id in range(31, 71):
        while setup.node.requests:
            handled_ids.append(setup.node.requests[0][0].id)
            setup.node.respond()
        caller.send(write(request_id))
        setup.world.advance(0.1)
        sizes = [len(frame.request) for frame, _, _ in setup.node.requests if isinstance(frame, codec.Write)]
        assert sum(sizes) <= native.IN_FLIGHT_BYTES_MAX + 2_000_000
    assert handled_ids[:30] == list(range(1, 31))


def test_backpressure_pauses_all_connections(setup: Setup) -> None:
    first = setup.connect()
    second = setup.connect()
    setup.listener.set_backpressure(True)
    first.send(write(1))
    second.send(write(2))
    setup.world.advance(1.0)
    assert setup.node.requests == []
    setup.listener.set_backpressure(False)
    setup.world.advance(1.0)
    assert [frame.id for frame, _, _ in setup.node.requests] == [1, 2]


LARGE_RESULT = Raw(codec.encode_result(model.RangeResult(1, (model.Record(b"k", b"x" * 900_000, 1, 1, 1),), 1)))


def test_postponed_work_runs_once_congestion_clears(setup: Setup) -> None:
    caller = setup.connect()
    caller.send(*(write(request_id) for request_id in range(1, 5)))
    setup.world.advance(0.1)
    setup.network.cut("n1", "client", one_way=True)
    connection = setup.node.requests[0][2]
    assert connection is not None
    assert not connection.congested
    setup.node.respond(result=LARGE_RESULT)
    setup.node.respond(result=LARGE_RESULT)
    assert connection.congested, "unflushed responses should count towards congestion"
    calls: list[int] = []
    connection.postpone(lambda: calls.append(1))
    setup.world.advance(1.0)
    assert calls == []
    setup.network.heal()
    setup.world.advance(1.0)
    assert calls == [1]
    assert not connection.congested


def test_watch_streams_frames_and_credits_do_not_count_as_in_flight(setup: Setup) -> None:
    caller = setup.connect()
    caller.send(codec.Watch(1, b"k", None, 0, False, True, True, False, 1 << 20))
    setup.world.advance(0.1)
    _, reply, connection = setup.node.requests.pop()
    assert connection is not None
    reply(codec.Watching(1, 5))
    event = model.Event(b"k", 5, model.Record(b"k", b"v", 5, 5, 1))
    connection.push(codec.RawWatchEvents(1, 5, [Raw(codec.encode_event(event))], 10))
    setup.world.advance(0.1)
    assert caller.frames == [codec.Watching(1, 5), codec.WatchEvents(1, 5, (event,), 10)]
    # Credits have no responses, so even more than IN_FLIGHT_MAX of them do not block the next request.
    caller.send(*(codec.WatchCredit(1, 10) for _ in range(2 * native.IN_FLIGHT_MAX)), codec.WatchCancel(1), write(2))
    setup.world.advance(0.1)
    assert setup.node.requests[-1][0].id == 2
    assert setup.node.closed_connections == []
    caller.transport.close()
    setup.world.advance(0.1)
    assert setup.node.closed_connections == [connection]


def test_client_with_too_much_unread_data_is_disconnected(setup: Setup) -> None:
    caller = setup.connect()
    other = setup.connect(host="other")
    caller.send(*(write(request_id) for request_id in range(1, 61)))
    setup.world.advance(0.1)
    setup.network.cut("n1", "client", one_way=True)
    while setup.node.requests:
        setup.node.respond(result=LARGE_RESULT)
        setup.world.advance(0.001)
    setup.world.advance(0.1)
    assert setup.listener.stats().closed_slow == 1
    assert setup.listener.stats().connections == 1
    assert "slow_connection_closed" in setup.log.names()
    assert not other.is_closed


def test_client_that_stops_reading_is_disconnected_after_timeout(setup: Setup) -> None:
    caller = setup.connect()
    caller.send(write(1), write(2), write(3))
    setup.world.advance(0.1)
    setup.network.cut("n1", "client", one_way=True)
    for _ in range(3):
        setup.node.respond(result=LARGE_RESULT)
    setup.world.advance(native.WRITE_TIMEOUT_S - 5)
    assert setup.listener.stats().closed_slow == 0
    setup.world.advance(10)
    assert setup.listener.stats().closed_slow == 1


def test_aborted_connection_is_cleaned_up(setup: Setup) -> None:
    caller = setup.connect()
    caller.send(write(1))
    setup.world.advance(0.1)
    caller.transport.abort()
    setup.world.advance(0.1)
    assert setup.listener.stats().connections == 0
    setup.node.respond()
    setup.world.advance(1.0)


def test_connections_beyond_limit_get_error_and_are_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(native, "CONNECTIONS_MAX", 2)
    setup = Setup()
    setup.connect()
    setup.connect()
    third = setup.connect(send_hello=False)
    assert third.failure().code == "overloaded"
    assert third.is_closed
    assert setup.listener.stats().refused_full == 1


def test_connections_without_hello_are_evicted_at_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise idle connections could lock out real clients."""
    monkeypatch.setattr(native, "CONNECTIONS_MAX", 3)
    setup = Setup()
    first = setup.connect()
    idle = [setup.connect(send_hello=False) for _ in range(10)]
    setup.world.advance(0.1)
    assert [caller.is_closed for caller in idle] == [True] * 8 + [False] * 2
    second = setup.connect()
    third = setup.connect()
    setup.world.advance(0.1)
    assert all(caller.is_closed for caller in idle)
    assert not any(caller.is_closed for caller in (first, second, third))
    assert setup.listener.stats().connections == 3


def test_close_flushes_responses_before_disconnecting(setup: Setup) -> None:
    caller = setup.connect()
    idle = setup.connect()
    caller.send(write(1))
    setup.world.advance(0.1)
    setup.listener.stop_accepting()
    caller.send(write(2))
    setup.world.advance(0.1)
    assert len(setup.node.requests) == 1, "no further requests should be read"
    setup.node.respond()
    closed: list[bool] = []
    setup.listener.close(lambda: closed.append(True))
    setup.world.advance(0.5)
    assert [frame.id for frame in caller.frames] == [1]
    assert caller.is_closed
    assert idle.is_closed
    assert closed == [True]


@pytest.mark.parametrize("resumes_reading", [False, True])
def test_revoked_client_has_a_full_interval_to_read_its_responses(setup: Setup, resumes_reading: bool) -> None:
    caller = setup.connect()
    caller.send(write(1), write(2))
    setup.world.advance(0.1)
    setup.network.cut("n1", "client", one_way=True)
    setup.node.respond(result=LARGE_RESULT)
    setup.node.respond(result=LARGE_RESULT)
    setup.listener.disconnect_revoked(lambda _: False, key_revoked_error())
    setup.world.advance(native._SWEEP_INTERVAL_S)
    assert setup.listener.stats().connections == 1
    if resumes_reading:
        setup.network.heal()
    setup.world.advance(native._SWEEP_INTERVAL_S)
    assert [frame.id for frame in caller.frames] == ([1, 2, 0] if resumes_reading else [])
    assert setup.listener.stats().connections == 0


def test_close_times_out_if_client_does_not_read(setup: Setup) -> None:
    caller = setup.connect()
    caller.send(write(1), write(2))
    setup.world.advance(0.1)
    setup.network.cut("n1", "client", one_way=True)
    setup.node.respond(result=LARGE_RESULT)
    setup.node.respond(result=LARGE_RESULT)
    closed: list[bool] = []
    setup.listener.stop_accepting()
    setup.listener.close(lambda: closed.append(True))
    setup.world.advance(0.5)
    assert closed == []
    setup.world.advance(1.0)
    assert closed == [True]


def test_status_request_during_authentication_is_deferred(setup: Setup) -> None:
    replies: list[Reply] = []
    setup.listener.handle = lambda frame, reply, connection=None: replies.append(reply)
    caller = setup.connect(send_hello=False)
    caller.send(codec.Hello(1, codec.PROTOCOL_VERSION))
    setup.world.advance(0.1)
    caller.send(codec.StatusRequest(2))
    setup.world.advance(0.1)
    assert (len(replies), caller.is_closed) == (1, False)
    replies[0](codec.Welcome(1, 1, "ours", "n1", ADDRESS))
    setup.world.advance(0.1)
    assert (len(replies), caller.is_closed) == (2, False)


def test_thousands_of_frames_in_one_read_take_several_iterations(setup: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    callers = [setup.connect() for _ in range(3)]
    request_counts: list[int] = []
    next_iteration = setup.listener._next_iteration
    monkeypatch.setattr(
        setup.listener, "_next_iteration", lambda: (request_counts.append(len(setup.node.requests)), next_iteration())
    )
    for caller in callers:
        caller.send(*[codec.StatusRequest(number) for number in range(1, 3001)])
    setup.world.advance(1.0)
    assert len(setup.node.requests) == 9000
    assert max(after - before for before, after in itertools.pairwise([0, *request_counts, 9000])) <= 1200
    for connection in {connection for _, _, connection in setup.node.requests}:
        assert [frame.id for frame, _, source in setup.node.requests if source is connection] == list(range(1, 3001))
