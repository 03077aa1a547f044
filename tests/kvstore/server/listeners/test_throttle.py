"""Per-connection rate limiting: tokens, keep-alive priority and expiry of queued requests."""

from __future__ import annotations

from random import Random

import pytest
from msgspec import Raw

from kvstore.protocol import codec, model
from kvstore.server.listeners import throttle as throttle_module
from kvstore.server.listeners.throttle import (
    KEEP_ALIVES_PER_S,
    POLL_MAX_S,
    POLL_MIN_S,
    QUEUE_TIMEOUT_S,
    QUEUED_BYTES_MAX,
    Throttle,
    is_keep_alive_frame,
)


def write(request: model.Mutation) -> codec.Write:
    return codec.Write(1, 1, 1, 1, Raw(codec.encode_request(request)))


def pop_ready(throttle: Throttle, now: float) -> list[bytes]:
    return list(iter(lambda: throttle.next(now), None))


@pytest.mark.parametrize("rate", [1, 3, 20, 1000])
def test_rate_is_not_exceeded_in_any_interval(rate: int) -> None:
    rng = Random(rate)
    throttle = Throttle(rate, 0.0)
    now = 0.0
    others: list[float] = []
    keep_alives: list[float] = []
    for _ in range(3000):
        for _ in range(rng.randrange(4)):
            is_keep_alive = rng.random() < 0.2
            throttle.add(b"s" if is_keep_alive else b"o", is_keep_alive, now)
        for body in pop_ready(throttle, now):
            (keep_alives if body == b"s" else others).append(now)
        now += rng.choice([0.0, 0.0001, 0.5 / rate, 2.0 / rate, 0.3, 4.0 * (rng.random() < 0.01)])
    assert len(others) > 100
    for times, max_rate in ((others, rate), (sorted(others + keep_alives), rate + KEEP_ALIVES_PER_S)):
        for first in range(0, len(times), 7):
            for last in range(first, len(times), 5):
                assert last - first + 1 <= max_rate * (times[last] - times[first] + 1) + 1e-6


def test_bucket_starts_with_one_token_and_is_capped_at_its_rate() -> None:
    throttle = Throttle(20, 100.0)
    for number in range(100):
        throttle.add(b"%d" % number, False, 100.0)
    assert pop_ready(throttle, 100.0) == [b"0"]
    assert throttle.poll_delay_s(100.0) == pytest.approx(0.05)
    assert pop_ready(throttle, 100.0501) == [b"1"]
    assert pop_ready(throttle, 3600.0) == [b"%d" % number for number in range(2, 22)]


def test_keep_alives_have_priority_without_starving_requests() -> None:
    throttle = Throttle(1, 0.0)
    assert pop_ready(throttle, 0.0) == []
    throttle.add(b"first", False, 0.0)
    throttle.add(b"second", False, 0.0)
    throttle.add(b"sign", True, 0.0)
    assert pop_ready(throttle, 0.0) == [b"sign", b"first"]
    # Send four keep-alives per second, as a client does when a node seems slow.
    released: list[bytes] = []
    for quarter in range(1, 41):
        throttle.add(b"sign", True, quarter / 4)
        released += pop_ready(throttle, quarter / 4)
        throttle.add(b"next", False, quarter / 4)
    assert released.count(b"sign") == 40
    assert len(released) - 40 == 10
    # Keep-alives that exceed their own allowance use regular tokens.
    for _ in range(100):
        throttle.add(b"sign", True, 20.0)
    assert pop_ready(throttle, 20.0) == [b"sign"] * (KEEP_ALIVES_PER_S + 1)


def test_expired_request_uses_no_token() -> None:
    throttle = Throttle(1, 0.0)
    for body, is_keep_alive, time_s in ((b"a", False, 0.0), (b"b", False, 0.0), (b"c", False, 1.5), (b"d", True, 0.0)):
        throttle.add(body, is_keep_alive, time_s)
    assert pop_ready(throttle, 0.0) == [b"d", b"a"]
    assert throttle.pop_expired(QUEUE_TIMEOUT_S - 0.01) is None
    assert throttle.pop_expired(QUEUE_TIMEOUT_S) == b"b"
    assert throttle.pop_expired(QUEUE_TIMEOUT_S) is None
    assert throttle.next(QUEUE_TIMEOUT_S) == b"c"
    assert not throttle.waiting


def test_queue_is_bounded_in_bytes() -> None:
    throttle = Throttle(1000, 0.0)
    for _ in range(8):
        assert not throttle.full
        throttle.add(bytes(1024 * 1024), False, 0.0)
    assert throttle.full
    throttle.next(0.0)
    assert not throttle.full
    assert len(throttle.drain()) == 7
    assert not throttle.waiting
    count = 0
    while not throttle.full:
        throttle.add(b"", True, 0.0)
        count += 1
    # The limit fits all the reads and writes that our client can have in flight.
    assert 17_500 < count <= QUEUED_BYTES_MAX // 200
    while throttle.pop_expired(QUEUE_TIMEOUT_S) is not None:
        count -= 1
    assert count == 0
    assert not throttle.full


def test_poll_interval_is_bounded() -> None:
    assert Throttle(1_000_000, 0.0).poll_delay_s(0.0) == POLL_MAX_S, "a spare token should not cause busy polling"
    for rate, expected_s in ((1, POLL_MAX_S), (40, 0.025), (1_000_000, POLL_MIN_S)):
        throttle = Throttle(rate, 0.0)
        throttle.add(b"", False, 0.0)
        throttle.next(0.0)
        assert throttle.poll_delay_s(0.0) == pytest.approx(expected_s)


def test_keep_alive_frames_are_recognised() -> None:
    keep_alives = (model.KeepLease(7), model.KeepLease(2**62), model.KeepSession())
    assert all(is_keep_alive_frame(write(request)) for request in keep_alives)
    assert all(is_keep_alive_frame(codec.Relayed(write(request))) for request in keep_alives)
    assert is_keep_alive_frame(codec.StatusRequest(1))
    others = (model.Put(b"k", b""), model.GrantLease(1000), model.RevokeLease(7), model.OpenSession(), model.Txn())
    assert not any(is_keep_alive_frame(write(request)) for request in others)
    assert not any(is_keep_alive_frame(codec.Relayed(write(request))) for request in others)
    malformed = (b"", b"\xc0", b"\x92", b"\x00\x17")
    assert [is_keep_alive_frame(codec.Write(1, 1, 1, 1, Raw(data))) for data in malformed] == [
        False,
        False,
        False,
        True,
    ]
    assert not is_keep_alive_frame(codec.StatusRequest(1, digest=True))
    assert not is_keep_alive_frame(codec.WatchCredit(1, 5))
    assert not is_keep_alive_frame(codec.Read(1, 0, 0, Raw(codec.encode_request(model.Range(b"k")))))


def test_limits_are_compatible_with_client() -> None:
    """The queue must fit everything that our client can send, so that its keep-alives are still read. Rejections must
    arrive before the client times out."""
    from kvstore import Client
    from kvstore.client.transport.call import READS_MAX
    from kvstore.client.transport.frames import SILENCE_TIMEOUT_S
    from kvstore.client.transport.session import KEEP_ALIVE_SLOTS, WINDOW

    overhead = throttle_module._REQUEST_OVERHEAD_BYTES
    assert (READS_MAX + WINDOW + KEEP_ALIVE_SLOTS) * (overhead + 200) < QUEUED_BYTES_MAX
    assert Client(["127.0.0.1:1"])._submitter._timeout_s > 2 * QUEUE_TIMEOUT_S
    assert 1.0 + POLL_MAX_S < SILENCE_TIMEOUT_S, "throttling must not trigger the client's silence timeout"
