"""The rate limit of one connection, as a token bucket: which requests pass, which wait, and which have waited too long.

The caller passes the time, so there is no clock here. Rules
- A request costs a token. A connection gets `rate` tokens a second, and can save those of one second. In `t` seconds,
  at most `rate * (t + 1)` requests pass.
- A new connection begins with one token, so reconnecting gains nothing.
- Keep-alives go first. A client that sends too much is slowed down, but it keeps its leases, and hears that its node is
  alive. `KEEP_ALIVES_PER_S` of them have their own tokens, so that other requests do not starve if `rate` is small.
- A request that has waited for `HOLD_S` is refused, because clients time out. Otherwise the tokens of a busy connection
  would go to requests for which nobody waits any more.
- The queue is bounded in bytes. When it is full, the caller should stop reading for a while.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from kvstore.protocol import codec

# A burst of one second's worth is served at once. With this, a burst of three seconds' worth is served in full. It is
# well below a client's default timeout, so the client hears the reason and tries again.
HOLD_S = 2.0
# Enough for three leases with the shortest time to live, and for a client that asks again and again whether a slow node
# lives, about four times a second (`client/transport/frames.py`).
KEEP_ALIVES_PER_S = 10
# As many bytes as a connection may have in flight. With the cost of keeping a request, this is room for about 30,000
# small ones. Our client never has so much in flight (`client/transport/call.py`, `client/transport/session.py`), so
# they are all read.
HELD_BYTES_MAX = 8 * 1024 * 1024
_HELD_OVERHEAD_BYTES = 256
# The shortest time between two polls, so that thousands of requests a second go in groups. And the longest one: a
# request that could not pass because the node was busy is tried again.
POLL_MIN_S, POLL_MAX_S = 0.01, 0.05


class _Bucket:
    __slots__ = ("_as_of", "_rate", "_tokens")

    def __init__(self, rate: int, now: float) -> None:
        self._rate = float(rate)
        self._tokens = 1.0
        self._as_of = now

    def pay(self, now: float) -> bool:
        """Spend a token if there is one. Returns whether there was."""
        self._earn(now)
        if self._tokens < 1.0:
            return False
        self._tokens -= 1.0
        return True

    def missing_s(self, now: float) -> float:
        """Return the seconds until there is a token, or 0 if there is one."""
        self._earn(now)
        return max(0.0, (1.0 - self._tokens) / self._rate)

    def _earn(self, now: float) -> None:
        self._tokens = min(self._rate, self._tokens + (now - self._as_of) * self._rate)
        self._as_of = now


class _Held(NamedTuple):
    body: bytes
    since: float


class Throttle:
    """The requests of one connection that wait for a token. All times are in seconds of one clock. Every method
    costs O(1), except for `leave`."""

    __slots__ = ("_for_all", "_for_keep_alives", "_keep_alives", "_others", "held_bytes")

    def __init__(self, rate: int, now: float) -> None:
        """`rate` is in requests a second, and at least 1."""
        self._for_all = _Bucket(rate, now)
        self._for_keep_alives = _Bucket(KEEP_ALIVES_PER_S, now)
        self._keep_alives: deque[_Held] = deque()
        self._others: deque[_Held] = deque()
        self.held_bytes = 0

    @property
    def waiting(self) -> bool:
        return bool(self._keep_alives or self._others)

    @property
    def full(self) -> bool:
        return self.held_bytes >= HELD_BYTES_MAX

    def add(self, body: bytes, is_keep_alive: bool, now: float) -> None:
        """Queue a request. `next` may return it at once."""
        (self._keep_alives if is_keep_alive else self._others).append(_Held(body, now))
        self.held_bytes += len(body) + _HELD_OVERHEAD_BYTES

    def next(self, now: float) -> bytes | None:
        """Return the next request that may pass, or None. It has paid its token."""
        if self._keep_alives:
            has_paid = self._for_keep_alives.pay(now) or self._for_all.pay(now)
            return self._leaves(self._keep_alives) if has_paid else None
        return self._leaves(self._others) if self._others and self._for_all.pay(now) else None

    def late(self, now: float) -> bytes | None:
        """Return a request that has waited for `HOLD_S`, or None. It pays nothing."""
        for queue in (self._keep_alives, self._others):
            if queue and now - queue[0].since >= HOLD_S:
                return self._leaves(queue)
        return None

    def leave(self) -> list[bytes]:
        """Remove all requests and return them, in the order in which they would pass."""
        bodies = [held.body for queue in (self._keep_alives, self._others) for held in queue]
        self._keep_alives.clear()
        self._others.clear()
        self.held_bytes = 0
        return bodies

    def poll_in_s(self, now: float) -> float:
        """Return in how many seconds to ask again, while requests wait."""
        missing_s = self._for_all.missing_s(now)
        return POLL_MAX_S if missing_s == 0.0 else min(max(missing_s, POLL_MIN_S), POLL_MAX_S)

    def _leaves(self, queue: deque[_Held]) -> bytes:
        body = queue.popleft().body
        self.held_bytes -= len(body) + _HELD_OVERHEAD_BYTES
        return body


def keeps_alive(frame: codec.ClientFrame) -> bool:
    """Return True for a request that only keeps something alive: a session, a lease, or the connection.

    A status with a digest is not one, because the node has to hash its whole state for it.
    """
    if type(frame) is codec.Relayed:
        frame = frame.frame
    if type(frame) is codec.StatusRequest:
        return not frame.digest
    return type(frame) is codec.Write and codec.is_keep_alive(frame.request)
