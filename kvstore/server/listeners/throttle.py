"""A token bucket rate limiter for one connection. The caller supplies the current time.

- Each request costs one token. The bucket refills at `rate` tokens per second and holds one second's worth, so at most
  `rate * (t + 1)` requests pass in `t` seconds.
- A new connection starts with one token, so reconnecting gains nothing.
- Keep-alives have priority, so a throttled client keeps its leases and can see that the node is alive. They also have a
  separate allowance of `KEEP_ALIVES_PER_S`, so that they do not starve other requests when `rate` is low.
- Requests are rejected after waiting for `QUEUE_TIMEOUT_S`. Otherwise a busy connection would spend its tokens on
  requests that have already timed out.
- The queue is bounded in bytes. The caller should stop reading while it is full.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from kvstore.protocol import codec

# Together with a full bucket, this absorbs a burst of three seconds' worth of requests. It is well below the client's
# default timeout, so the client receives the error and retries.
QUEUE_TIMEOUT_S = 2.0
# Enough for three leases with the shortest TTL, or the liveness probes that a client sends to a slow node about four
# times a second (`client/transport/frames.py`).
KEEP_ALIVES_PER_S = 10
# The same as a connection's in-flight limit: about 30,000 small requests, including overhead. Our client never has that
# many in flight (`client/transport/call.py`, `client/transport/session.py`), so all its requests are read.
QUEUED_BYTES_MAX = 8 * 1024 * 1024
_REQUEST_OVERHEAD_BYTES = 256
# Bounds on the polling interval. The minimum batches requests at high rates, and the maximum sets how soon a request is
# retried when the node was too busy for it.
POLL_MIN_S = 0.01
POLL_MAX_S = 0.05


class _Bucket:
    __slots__ = ("_rate", "_refilled_at", "_tokens")

    def __init__(self, rate: int, now: float) -> None:
        self._rate = float(rate)
        self._tokens = 1.0
        self._refilled_at = now

    def try_consume(self, now: float) -> bool:
        self._refill(now)
        if self._tokens < 1.0:
            return False
        self._tokens -= 1.0
        return True

    def wait_s(self, now: float) -> float:
        self._refill(now)
        return max(0.0, (1.0 - self._tokens) / self._rate)

    def _refill(self, now: float) -> None:
        self._tokens = min(self._rate, self._tokens + (now - self._refilled_at) * self._rate)
        self._refilled_at = now


class _QueuedRequest(NamedTuple):
    body: bytes
    queued_at: float


class Throttle:
    """A queue of requests that are waiting for tokens. Times are in seconds. All methods but `drain` are O(1)."""

    __slots__ = ("_keep_alive_bucket", "_keep_alives", "_other_requests", "_shared_bucket", "held_bytes")

    def __init__(self, rate: int, now: float) -> None:
        """`rate` is in requests per second, and must be at least 1."""
        self._shared_bucket = _Bucket(rate, now)
        self._keep_alive_bucket = _Bucket(KEEP_ALIVES_PER_S, now)
        self._keep_alives: deque[_QueuedRequest] = deque()
        self._other_requests: deque[_QueuedRequest] = deque()
        self.held_bytes = 0

    @property
    def waiting(self) -> bool:
        return bool(self._keep_alives or self._other_requests)

    @property
    def full(self) -> bool:
        return self.held_bytes >= QUEUED_BYTES_MAX

    def add(self, body: bytes, is_keep_alive: bool, now: float) -> None:
        (self._keep_alives if is_keep_alive else self._other_requests).append(_QueuedRequest(body, now))
        self.held_bytes += len(body) + _REQUEST_OVERHEAD_BYTES

    def next(self, now: float) -> bytes | None:
        """Consume a token and return the next request, or None if no request can pass yet."""
        if self._keep_alives:
            has_token = self._keep_alive_bucket.try_consume(now) or self._shared_bucket.try_consume(now)
            return self._pop(self._keep_alives) if has_token else None
        return (
            self._pop(self._other_requests) if self._other_requests and self._shared_bucket.try_consume(now) else None
        )

    def pop_expired(self, now: float) -> bytes | None:
        """Remove and return a request that has waited for `QUEUE_TIMEOUT_S`, if any. Consumes no token."""
        for queue in (self._keep_alives, self._other_requests):
            if queue and now - queue[0].queued_at >= QUEUE_TIMEOUT_S:
                return self._pop(queue)
        return None

    def drain(self) -> list[bytes]:
        bodies = [request.body for queue in (self._keep_alives, self._other_requests) for request in queue]
        self._keep_alives.clear()
        self._other_requests.clear()
        self.held_bytes = 0
        return bodies

    def poll_delay_s(self, now: float) -> float:
        wait_s = self._shared_bucket.wait_s(now)
        return POLL_MAX_S if wait_s == 0.0 else min(max(wait_s, POLL_MIN_S), POLL_MAX_S)

    def _pop(self, queue: deque[_QueuedRequest]) -> bytes:
        body = queue.popleft().body
        self.held_bytes -= len(body) + _REQUEST_OVERHEAD_BYTES
        return body


def is_keep_alive_frame(frame: codec.ClientFrame) -> bool:
    """Return whether the request only keeps a session, lease or connection alive.

    A status request with a digest does not qualify, because it hashes the whole state.
    """
    if type(frame) is codec.Relayed:
        frame = frame.frame
    if type(frame) is codec.StatusRequest:
        return not frame.digest
    return type(frame) is codec.Write and codec.is_keep_alive(frame.request)
