"""Sends one snapshot to one peer, retrying until the peer reports a result.

Each state waits for an event:

    OPENING       a stream to the peer
    OFFERED       the peer's Want
    STREAMING     the next block from disk, room in the send queue, or the rate limiter
    AWAITING_DONE the peer's Done, or another Want for files that arrived damaged
    BACKING_OFF   the next attempt

An attempt ends if the stream closes or the peer times out, and the next one resumes where it left off. The sender gives
up after `ATTEMPTS_MAX` attempts without progress.

To bound memory use, one block is read at a time, and only while the send queue is below its low-water mark.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from enum import Enum

from kvstore.protocol.errors import InternalError, KvError, Unavailable, error_for
from kvstore.raft.snapshot import messages as wire
from kvstore.raft.snapshot.files import BLOCK_BYTES
from kvstore.raft.snapshot.messages import CHUNK_BYTES, Done, End, Offer, Want
from kvstore.raft.wire.transport import Connection, Purpose, Transport
from kvstore.system.env import Environment
from kvstore.system.timing.backoff import backoff_s
from kvstore.system.timing.countdown import Countdown

# With a backoff of 0.1, 0.2, 0.4 … 5 s, this allows about 10 s without progress, which is enough for a restart.
ATTEMPTS_MAX = 8
BACKOFF_MIN_S = 0.1
BACKOFF_MAX_S = 5.0
# Chunk checksums catch damage in transit, so a file that repeatedly fails verification is damaged on our disk.
REFETCHES_MAX = 3
# A healthy peer replies to an offer immediately, unless it is still writing chunks from an earlier attempt.
WANT_TIMEOUT_S = 60.0
# The peer syncs, reads and checks every file, then installs them. At 50 MB/s, this is enough for 30 GB.
DONE_TIMEOUT_S = 600.0


class BandwidthLimiter:
    """Limits the combined throughput of all snapshots, to leave disk, network and CPU capacity for requests."""

    def __init__(self, env: Environment, bytes_per_s: int) -> None:
        assert bytes_per_s > 0
        self._env = env
        self._bytes_per_s = bytes_per_s
        self._available_at = 0.0

    def delay_s(self) -> float:
        return max(0.0, self._available_at - self._env.clock.monotonic())

    def consume(self, size_bytes: int) -> None:
        now_s = self._env.clock.monotonic()
        self._available_at = max(now_s, self._available_at) + size_bytes / self._bytes_per_s


class _State(Enum):
    OPENING = "opening"
    OFFERED = "offered"
    STREAMING = "streaming"
    AWAITING_DONE = "ended"
    BACKING_OFF = "backing off"
    FINISHED = "finished"


class SnapshotSender:
    """Sends a snapshot to a peer. `on_finished(error)` is called once, after the last read of the checkpoint."""

    def __init__(
        self,
        env: Environment,
        transport: Transport,
        limiter: BandwidthLimiter,
        peer: str,
        path: str,
        offer: Offer,
        on_finished: Callable[[KvError | None], None],
    ) -> None:
        self._env = env
        self._transport = transport
        self._limiter = limiter
        self._peer = peer
        self._path = path
        self._offer = offer
        self._on_finished = on_finished
        self._state = _State.OPENING
        self._attempt: _Attempt | None = None
        self._countdown = Countdown(env.scheduler.call_later)
        self._positions: list[int] = []
        self._next_file = 0  # all earlier files have been sent in full
        self._is_reading = False
        self._attempt_count = 0
        self._refetch_count = 0
        self._confirmed_bytes = 0
        self._outcome: KvError | None = None

    def start(self) -> None:
        self._enter(_State.OPENING)
        self._attempt_count += 1
        self._attempt = _Attempt(self)
        self._transport.open_stream(self._peer, Purpose.SNAPSHOT, self._attempt)

    def cancel(self, error: KvError) -> None:
        """Abort the transfer with `error`. `on_finished` may be called before this returns."""
        if self._state is not _State.FINISHED:
            self._finish(error)

    def _enter(self, state: _State, timeout_s: float | None = None) -> None:
        self._countdown.stop()
        self._state = state
        if timeout_s is not None:
            self._countdown.start(timeout_s, self._on_timeout)

    def _on_timeout(self) -> None:
        if self._state is _State.BACKING_OFF:
            self.start()
        elif self._state is _State.STREAMING:
            self._send_next()
        else:
            error = Unavailable(f"{self._peer} did not respond in time ({self._state.value})", code="timeout")
            self._end_attempt(error)
            self._retry(error)

    def _end_attempt(self, error: KvError) -> None:
        attempt, self._attempt = self._attempt, None
        if attempt is not None:
            attempt.detach(error)

    def _retry(self, error: KvError) -> None:
        if self._attempt_count >= ATTEMPTS_MAX:
            self._finish(error)
            return
        jitter = self._env.rng.random()
        self._enter(
            _State.BACKING_OFF,
            backoff_s(self._attempt_count - 1, BACKOFF_MIN_S, BACKOFF_MAX_S, jitter, min_fraction=0.5),
        )

    def _finish(self, error: KvError | None) -> None:
        self._end_attempt(error or Unavailable("the snapshot is installed", code="closed"))
        self._enter(_State.FINISHED)
        self._outcome = error
        if not self._is_reading:
            self._on_finished(error)

    def opened(self) -> None:
        self._enter(_State.OFFERED, WANT_TIMEOUT_S)
        self._send(self._offer)

    def closed(self, error: KvError) -> None:
        self._attempt = None
        self._retry(error)

    def received(self, body: bytes) -> None:
        try:
            message = wire.decode(body)
        except KvError as error:
            self._finish(error)
            return
        if isinstance(message, Want) and self._state in (_State.OFFERED, _State.AWAITING_DONE):
            self._want_received(message)
        elif isinstance(message, Done) and self._state is not _State.OPENING:
            # The peer may reject the snapshot at any point, because messages can cross in flight.
            self._finish(error_for(message.code, message.message) if message.code else None)
        else:
            self._finish(InternalError(f"{self._peer} sent an unexpected {type(message).__name__} snapshot message"))

    def _want_received(self, want: Want) -> None:
        sizes = [file.size_bytes for file in self._offer.files]
        if len(want.positions) != len(sizes) or any(
            offset > size for offset, size in zip(want.positions, sizes, strict=True)
        ):
            self._finish(InternalError(f"{self._peer} requested offsets that do not match the snapshot"))
            return
        if self._state is _State.AWAITING_DONE:
            self._refetch_count += 1
            if self._refetch_count > REFETCHES_MAX:
                self._finish(
                    InternalError(f"{self._peer} reported the same snapshot as damaged {self._refetch_count} times")
                )
                return
        received_bytes = sum(want.positions)
        if received_bytes > self._confirmed_bytes:
            self._confirmed_bytes = received_bytes
            self._attempt_count = 1
        self._positions = list(want.positions)
        self._next_file = 0
        self._enter(_State.STREAMING)
        self._send_next()

    def _send(self, message: wire.Message) -> None:
        assert self._attempt is not None
        assert self._attempt.connection is not None
        self._attempt.connection.send(wire.encode(message))
        self._attempt.connection.flush()

    def _send_next(self) -> None:
        if self._state is not _State.STREAMING or self._is_reading or self._countdown.is_pending:
            return
        assert self._attempt is not None
        assert self._attempt.connection is not None
        if not self._attempt.connection.has_room:
            return  # `drained` calls this again
        delay_s = self._limiter.delay_s()
        if delay_s > 0:
            self._enter(_State.STREAMING, delay_s)
            return
        blocks = self._next_blocks()
        if not blocks:
            self._enter(_State.AWAITING_DONE, DONE_TIMEOUT_S)
            self._send(End())
            return
        # Charge the limiter before reading, so that concurrent snapshots see this block too.
        self._limiter.consume(sum(size for _, _, size in blocks))
        self._is_reading = True
        attempt = self._attempt
        self._env.scheduler.run_in_thread(
            lambda: self._read(blocks), lambda bodies, error: self._read_done(attempt, bodies, error)
        )

    drained = _send_next

    def _next_blocks(self) -> list[tuple[int, int, int]]:
        """Return the next (file, offset, size) ranges, up to `BLOCK_BYTES` in total, and mark them as sent."""
        blocks = []
        budget = BLOCK_BYTES
        files = self._offer.files
        while budget > 0 and self._next_file < len(files):
            file_index = self._next_file
            offset = self._positions[file_index]
            end = files[file_index].size_bytes
            if offset == end:
                self._next_file += 1
                continue
            size = min(budget, end - offset)
            blocks.append((file_index, offset, size))
            self._positions[file_index] += size
            budget -= size
        return blocks

    def _read(self, blocks: list[tuple[int, int, int]]) -> list[bytes]:
        """Read the blocks and return them as encoded chunks. Runs in a thread."""
        bodies = []
        for file_index, start, size in blocks:
            name = self._offer.files[file_index].name
            with closing(self._env.files.open(f"{self._path}/{name}")) as file:
                for offset in range(start, start + size, CHUNK_BYTES):
                    length = min(CHUNK_BYTES, start + size - offset)
                    data = file.read_at(offset, length)
                    if len(data) != length:
                        raise OSError(f"{self._path}/{name} has been truncated")
                    bodies.append(wire.encode_chunk(file_index, offset, data))
        return bodies

    def _read_done(self, attempt: _Attempt, bodies: list[bytes] | None, error: BaseException | None) -> None:
        self._is_reading = False
        if self._state is _State.FINISHED:
            self._on_finished(self._outcome)
            return
        if error is not None:
            self._finish(Unavailable(f"reading the snapshot failed: {error}", code="storage_failed"))
            return
        assert bodies is not None
        if attempt is not self._attempt:
            self._send_next()  # these bytes were for an earlier attempt; the current one may be waiting to read
            return
        connection = attempt.connection
        assert connection is not None
        for body in bodies:
            # The queue cannot be full: it had ample room before the read, and nothing else uses this stream.
            sent = connection.send(body)
            assert sent or not connection.is_open
        connection.flush()
        self._send_next()


class _Attempt:
    """The `StreamHandler` for one attempt, which keeps late events from reaching the next attempt."""

    def __init__(self, sender: SnapshotSender) -> None:
        self._sender: SnapshotSender | None = sender
        self.connection: Connection | None = None

    def detach(self, error: KvError) -> None:
        self._sender = None
        if self.connection is not None:
            self.connection.close(error, notify_peer=True)

    def opened(self, stream: Connection) -> None:
        self.connection = stream
        if self._sender is None:
            stream.close()
        else:
            self._sender.opened()

    def received(self, peer: str, body: bytes) -> None:
        if self._sender is not None:
            self._sender.received(body)

    def drained(self) -> None:
        if self._sender is not None:
            self._sender.drained()

    def closed(self, error: KvError) -> None:
        sender, self._sender = self._sender, None
        if sender is not None:
            sender.closed(error)
