"""Receives one snapshot at a time into a new directory, verifies it, and hands it to the node to install.

    receiving   chunks are checked and written in order of arrival
    verifying   every file is synced, reread and compared with the offer's checksum; damaged files are refetched
    inspecting  the state machine verifies every record, and the checkpoint is compared with the offer
    installing  the node installs or rejects the snapshot; retried while the node is busy

- A snapshot takes effect only when the node switches to its directory. An earlier crash leaves only unused files.
- An interrupted transfer resumes if the sender repeats its offer. A different offer replaces the current transfer,
  unless verification has started.
- All file I/O runs sequentially in a thread. Reading from the stream pauses while `BUFFERED_BYTES_MAX` are queued.
- If the disk fills up or fails, the transfer is aborted and its files are removed.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import closing
from enum import Enum
from typing import Any, Protocol

from msgspec import Struct

from kvstore.protocol.errors import InternalError, KvError, Refused, Unavailable
from kvstore.raft.model.fsm import Checkpoint
from kvstore.raft.snapshot import messages as wire
from kvstore.raft.snapshot.files import describe
from kvstore.raft.snapshot.messages import Chunk, Done, End, Offer, Want
from kvstore.raft.snapshot.state_directory import StateDirectory
from kvstore.raft.wire.transport import Connection
from kvstore.system.env import Environment, File, Log
from kvstore.system.timing.countdown import Countdown

# Applies backpressure when the disk is slower than the network, which bounds memory use.
WAITING_BYTES_MAX = 4 * 1024 * 1024
# Sync incrementally, because syncing a gigabyte at the end would stall any log on the same disk for seconds.
SYNC_BYTES = 2 * 1024 * 1024
# How long a partial snapshot is kept. The sender stops trying to reconnect after about 20 s.
KEPT_S = 60.0
# A node cannot install a snapshot during a flush or a threaded sync, and retrying is far cheaper than resending. After
# 10 s, which is longer than a normal flush, the error is reported to the sender.
INSTALL_RETRY_S = 0.2
INSTALL_ATTEMPTS_MAX = 50


class SnapshotHandler(Protocol):
    """The parts of the node that the receiver uses."""

    def snapshot_offered(self, peer: str, checkpoint: Checkpoint) -> KvError | None:
        """Return None to accept the offered snapshot, or an error to reject it."""

    def snapshot_held(self, checkpoint: Checkpoint) -> bool:
        """Return whether the node already has this data, in which case the transfer is skipped and succeeds."""

    def snapshot_received(
        self, peer: str, checkpoint: Checkpoint, path: str, finish: Callable[[KvError | None], None]
    ) -> None:
        """Install the verified and synced checkpoint in `path` by switching the `StateDirectory` to it.

        Call `finish` exactly once, with None or an error to report to the sender. An `unavailable` error is retried for
        a while first. Unless the node has switched to the directory, it is then removed.
        """


class Worker:
    """Runs tasks sequentially in a thread, and calls each task's `done(result, error)` on the loop."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        # Bounded by the callers, which queue one task per stream for chunks, and one per phase of a snapshot.
        self._waiting: deque[tuple[Callable[[], Any], Callable[[Any, BaseException | None], None]]] = deque()
        self.is_busy = False
        self._idle: asyncio.Event | None = None

    def run(self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], None]) -> None:
        self._waiting.append((work, done))
        self._next()

    def _next(self) -> None:
        if self.is_busy:
            return
        if not self._waiting:
            if self._idle is not None:
                self._idle.set()
            return
        self.is_busy = True
        work, done = self._waiting.popleft()

        def worked(result: Any, error: BaseException | None) -> None:
            self.is_busy = False
            try:
                done(result, error)
            finally:
                self._next()

        self._env.scheduler.run_in_thread(work, worked)

    async def finish(self) -> None:
        """Wait until no work is left."""
        while self.is_busy or self._waiting:
            self._idle = asyncio.Event()
            await self._idle.wait()


class _State(Enum):
    RECEIVING = "receiving"
    VERIFYING = "verifying"
    INSTALLING = "installing"
    OVER = "over"


class _Partial(Struct, eq=False):
    """An incoming snapshot. While a task is running, the worker thread owns its positions and files."""

    peer: str
    offer: Offer
    path: str
    positions: list[int]
    countdown: Countdown
    state: _State = _State.RECEIVING
    inbound: _Inbound | None = None
    chunks: list[Chunk] = []
    waiting_bytes: int = 0
    unsynced: set[int] = set()  # indexes into `offer.files`
    unsynced_bytes: int = 0
    is_writing: bool = False
    install_attempts: int = 0

    def drop_chunks(self) -> None:
        """Discard the chunks that have not been handed to the worker yet."""
        self.chunks.clear()
        self.waiting_bytes = 0


class SnapshotReceiver:
    def __init__(
        self,
        env: Environment,
        inspect: Callable[[str], Checkpoint],
        directory: StateDirectory,
        handler: SnapshotHandler,
        log: Log,
        kept_s: float = KEPT_S,
    ) -> None:
        """Create a receiver that keeps a partial snapshot for `resume_timeout_s` after its sender disconnects."""
        self._kept_s = kept_s
        self._env = env
        self._inspect = inspect
        self._directory = directory
        self._handler = handler
        self._log = log
        self._worker = Worker(env)
        self._partial: _Partial | None = None
        self._installed = ""  # the last installed snapshot, in case its sender missed the result
        self._is_stopped = False

    def accept(self, peer: str) -> _Inbound:
        """Return the handler for a stream on which a peer sends a snapshot."""
        return _Inbound(self, peer)

    def stop(self) -> None:
        """Stop receiving. Any partial snapshot is removed at the next startup."""
        self._is_stopped = True
        partial = self._partial
        if partial is not None:
            self._forget(partial, Unavailable("this node is stopping", code="shutting_down"))

    async def finish(self) -> None:
        """Wait for the worker thread to become idle. Call `stop` first."""
        await self._worker.finish()

    @property
    def is_active(self) -> bool:
        """Whether a snapshot is being received or cleaned up."""
        return self._partial is not None or self._worker.is_busy

    @property
    def progress(self) -> tuple[int, int]:
        """The (written, total) bytes of the incoming snapshot, or (0, 0)."""
        partial = self._partial
        return (sum(partial.positions), partial.offer.size_bytes) if partial is not None else (0, 0)

    # --- messages from the sender -------------------------------------------------------------------------------------

    def offered(self, inbound: _Inbound, offer: Offer) -> None:
        if self._is_stopped:
            inbound.break_off(Unavailable("this node is stopping", code="shutting_down"))
            return
        # The node may already have it, for example after a crash mid-install. An error would make the sender back off.
        if offer.id == self._installed or self._handler.snapshot_held(offer.checkpoint):
            inbound.send(Done())
            return
        partial = self._partial
        if partial is not None and partial.state is not _State.RECEIVING:
            # Prefer the snapshot that has fully arrived. The sender will retry.
            inbound.break_off(Unavailable("another snapshot is being installed", code="unavailable"))
            return
        refusal = self._handler.snapshot_offered(inbound.peer, offer.checkpoint)
        if refusal is not None:
            inbound.send(Done(refusal.code, refusal.message))
            return
        if partial is not None and (partial.peer, partial.offer) == (inbound.peer, offer):
            self._resume(partial, inbound)
            return
        if partial is not None:
            self._discard(partial, Unavailable("superseded by a newer snapshot", code="unavailable"))
        self._begin(inbound, offer)

    def _begin(self, inbound: _Inbound, offer: Offer) -> None:
        countdown = Countdown(self._env.scheduler.call_later)
        positions = [0] * len(offer.files)
        partial = self._partial = _Partial(inbound.peer, offer, self._directory.new(), positions, countdown)
        partial.inbound = inbound
        inbound.partial = partial
        self._log.info("receiving a snapshot", sender=partial.peer, index=offer.index, size_bytes=offer.size_bytes)
        partial.is_writing = True
        self._worker.run(lambda: self._prepare(partial), lambda _, error: self._written(partial, error))

    def _resume(self, partial: _Partial, inbound: _Inbound) -> None:
        partial.countdown.stop()
        if partial.inbound is not None:
            partial.inbound.break_off(Unavailable("the sender reconnected on another stream", code="closed"))
        partial.inbound = inbound
        inbound.partial = partial
        if not partial.is_writing:
            inbound.send(Want(tuple(partial.positions)))
        # Otherwise, `_on_written` sends it once the positions are known.

    def chunk_received(self, partial: _Partial, chunk: Chunk) -> None:
        if partial.state is not _State.RECEIVING or not partial.inbound or not partial.inbound.has_sent_want:
            self._out_of_order(partial, "Chunk")
            return
        partial.chunks.append(chunk)
        partial.waiting_bytes += len(chunk.data)
        if partial.waiting_bytes >= WAITING_BYTES_MAX:
            partial.inbound.pause()
        self._write(partial)

    def end_received(self, partial: _Partial) -> None:
        if partial.state is not _State.RECEIVING or not partial.inbound or not partial.inbound.has_sent_want:
            self._out_of_order(partial, "End")
            return
        partial.inbound.has_ended = True
        self._verify_when_written(partial)

    def _out_of_order(self, partial: _Partial, what: str) -> None:
        if partial.inbound is not None:
            partial.inbound.break_off(
                Refused(f"unexpected {what} message while {partial.state.value}", code="malformed_frame")
            )

    def stream_lost(self, inbound: _Inbound) -> None:
        partial = inbound.partial
        if partial is None or partial.inbound is not inbound:
            return
        partial.inbound = None
        if partial.state is _State.RECEIVING and not self._is_stopped:
            partial.countdown.start(self._kept_s, self._given_up, partial)

    def _given_up(self, partial: _Partial) -> None:
        self._discard(partial, Unavailable("the sender did not reconnect", code="timeout"))

    # --- writing ------------------------------------------------------------------------------------------------------

    def _prepare(self, partial: _Partial) -> None:
        """Create and preallocate the files, so that a full disk is detected early. Runs in a thread."""
        files = self._env.files
        files.make_dirs(partial.path)
        for info in partial.offer.files:
            with closing(files.open(f"{partial.path}/{info.name}", create=True)) as file:
                if info.size_bytes:
                    file.allocate(info.size_bytes)

    def _write(self, partial: _Partial) -> None:
        if partial.is_writing or not partial.chunks:
            return
        partial.is_writing = True
        chunks, partial.chunks = partial.chunks, []
        self._worker.run(lambda: self._write_chunks(partial, chunks), lambda _, error: self._written(partial, error))

    def _write_chunks(self, partial: _Partial, chunks: list[Chunk]) -> None:
        """Write chunks and advance `positions`. Runs in a thread.

        Raises `Unavailable` if a chunk is damaged or was not requested, or OSError if the disk fails.
        """
        file, number = None, -1
        try:
            for chunk in chunks:
                if not wire.is_whole(chunk):
                    raise Unavailable("a chunk was damaged in transit", code="unavailable")
                if (
                    chunk.file >= len(partial.positions)
                    or chunk.offset != partial.positions[chunk.file]
                    or chunk.offset + len(chunk.data) > partial.offer.files[chunk.file].size_bytes
                ):
                    raise Unavailable("received a chunk that was not requested", code="unavailable")
                if chunk.file != number:
                    if file is not None:
                        file.close()
                    number, file = chunk.file, self._open(partial, chunk.file)
                assert file is not None
                file.write_at(chunk.offset, [chunk.data])
                partial.positions[number] += len(chunk.data)
                partial.unsynced.add(number)
                partial.unsynced_bytes += len(chunk.data)
                if partial.unsynced_bytes >= SYNC_BYTES:
                    self._sync_written(partial)
        finally:
            if file is not None:
                file.close()

    def _sync_written(self, partial: _Partial) -> None:
        for number in sorted(partial.unsynced):
            with closing(self._open(partial, number)) as file:
                file.sync()
        partial.unsynced.clear()
        partial.unsynced_bytes = 0

    def _open(self, partial: _Partial, number: int) -> File:
        return self._env.files.open(f"{partial.path}/{partial.offer.files[number].name}")

    def _written(self, partial: _Partial, error: BaseException | None) -> None:
        partial.is_writing = False
        if partial.state is _State.OVER:
            return
        inbound = partial.inbound
        if isinstance(error, Unavailable):
            # The earlier chunks were written, and the sender will reconnect to send the rest.
            partial.drop_chunks()
            if inbound is not None and inbound.has_sent_want:
                inbound.break_off(error)
                return
        elif error is not None:
            self._failed(partial, error)
            return
        partial.waiting_bytes = sum(len(chunk.data) for chunk in partial.chunks)
        self._write(partial)  # even if the stream has closed, so that they need not be resent
        if inbound is None:
            return
        if not inbound.has_sent_want:
            if not partial.is_writing:
                inbound.send(Want(tuple(partial.positions)))
            return
        if partial.waiting_bytes < WAITING_BYTES_MAX:
            inbound.resume()
        self._verify_when_written(partial)

    # --- verifying ----------------------------------------------------------------------------------------------------

    def _verify_when_written(self, partial: _Partial) -> None:
        inbound = partial.inbound
        if inbound is None or not inbound.has_ended or partial.is_writing or partial.chunks:
            return
        if partial.state is _State.RECEIVING:
            partial.state = _State.VERIFYING
            self._worker.run(lambda: self._verify(partial), lambda bad, error: self._verified(partial, bad, error))

    def _verify(self, partial: _Partial) -> list[int]:
        """Sync all files, and return the indexes of those that do not match the offer. Runs in a thread."""
        files, bad = self._env.files, []
        for number, info in enumerate(partial.offer.files):
            with closing(self._open(partial, number)) as file:
                file.sync()
            if describe(files, partial.path, info.name) != info:
                bad.append(number)
        files.sync_dir(partial.path)
        return bad

    def _verified(self, partial: _Partial, bad: list[int] | None, error: BaseException | None) -> None:
        if partial.state is _State.OVER:
            return
        if error is not None:
            self._failed(partial, error)
            return
        if bad:
            names = [partial.offer.files[number].name for number in bad]
            self._log.warning("refetching damaged snapshot files", sender=partial.peer, files=names)
            for number in bad:
                partial.positions[number] = 0
            partial.state = _State.RECEIVING
            inbound = partial.inbound
            if inbound is None:  # the stream has closed, so wait for the sender to reconnect
                partial.countdown.start(self._kept_s, self._given_up, partial)
            else:
                inbound.has_ended = False
                inbound.send(Want(tuple(partial.positions)))
            return
        self._worker.run(
            lambda: self._inspect(partial.path), lambda found, error: self._inspected(partial, found, error)
        )

    def _inspected(self, partial: _Partial, found: Checkpoint | None, error: BaseException | None) -> None:
        if partial.state is _State.OVER:
            return
        if error is None and found != partial.offer.checkpoint:
            error = InternalError("the snapshot does not match its offer", code="state_damaged")
        if error is not None:
            self._failed(partial, error)
            return
        partial.state = _State.INSTALLING
        self._request_install(partial)

    def _request_install(self, partial: _Partial) -> None:
        partial.install_attempts += 1
        self._handler.snapshot_received(
            partial.peer, partial.offer.checkpoint, partial.path, lambda refusal: self._install_ended(partial, refusal)
        )

    def _install_ended(self, partial: _Partial, refusal: KvError | None) -> None:
        assert partial.state in (_State.INSTALLING, _State.OVER), "no install is in progress"
        if partial.state is _State.OVER:
            return  # the receiver has been stopped
        if refusal is not None and refusal.code == "unavailable" and partial.install_attempts < INSTALL_ATTEMPTS_MAX:
            partial.countdown.start(INSTALL_RETRY_S, self._request_install, partial)
            return
        if refusal is None:
            self._installed = partial.offer.id
        self._end(partial, refusal)

    # --- completion and cleanup ---------------------------------------------------------------------------------------

    def _failed(self, partial: _Partial, error: BaseException) -> None:
        if not isinstance(error, KvError):
            code = "storage_failed" if isinstance(error, OSError) else "state_damaged"
            error = InternalError(f"could not receive the snapshot: {error}", code=code)
        self._log.error("a snapshot could not be received", sender=partial.peer, code=error.code, reason=str(error))
        self._end(partial, error)

    def _end(self, partial: _Partial, error: KvError | None) -> None:
        """Send the final result to the sender, and clean up."""
        inbound, partial.inbound = partial.inbound, None
        if inbound is not None:
            inbound.partial = None
            inbound.send(Done(error.code, error.message) if error else Done())
        self._discard(partial, None)

    def _discard(self, partial: _Partial, error: KvError | None) -> None:
        """Close the transfer and remove its directory or, after an install, the previous state."""
        self._forget(partial, error)
        if self._is_stopped:
            return
        leftovers = self._directory.leftovers()

        def removed(_: None, error: BaseException | None) -> None:
            if error is not None:
                self._log.warning("could not remove leftover files; will retry at the next start", error=str(error))

        self._worker.run(lambda: self._directory.remove_leftovers(leftovers), removed)

    def _forget(self, partial: _Partial, error: KvError | None) -> None:
        partial.state = _State.OVER
        partial.drop_chunks()
        partial.countdown.stop()
        if partial.inbound is not None and error is not None:
            partial.inbound.break_off(error)
        partial.inbound = None
        self._directory.release(partial.path)
        if self._partial is partial:
            self._partial = None


class _Inbound:
    """The `StreamHandler` of a stream on which a peer sends us a snapshot."""

    def __init__(self, receiver: SnapshotReceiver, peer: str) -> None:
        self._receiver = receiver
        self.peer = peer
        self.partial: _Partial | None = None
        self.has_sent_want = False
        self.has_ended = False
        self._stream: Connection | None = None

    def opened(self, stream: Connection) -> None:
        self._stream = stream

    def received(self, peer: str, body: bytes) -> None:
        try:
            message = wire.decode(body)
        except Refused as error:
            self.break_off(error)
            return
        partial = self.partial
        if partial is None and isinstance(message, Offer):
            self._receiver.offered(self, message)
        elif partial is not None and isinstance(message, Chunk):
            self._receiver.chunk_received(partial, message)
        elif partial is not None and isinstance(message, End):
            self._receiver.end_received(partial)
        elif partial is not None or isinstance(message, (Want, Done)):
            self.break_off(Refused(f"unexpected {type(message).__name__} message", code="malformed_frame"))
        # Ignore anything else: it was in flight when the transfer ended.

    def drained(self) -> None:
        """Do nothing, because the receiver's messages are too small to fill the queue."""

    def closed(self, error: KvError) -> None:
        self._stream = None
        self._receiver.stream_lost(self)

    def send(self, message: wire.Message) -> None:
        if isinstance(message, Want):
            self.has_sent_want = True
        if self._stream is not None:
            self._stream.send(wire.encode(message))
            self._stream.flush()

    def break_off(self, error: KvError) -> None:
        """Close the stream with an error. The sender may reconnect."""
        if self._stream is not None:
            self._stream.close(error, tell=True)

    def pause(self) -> None:
        if self._stream is not None:
            self._stream.pause_reading()

    def resume(self) -> None:
        if self._stream is not None:
            self._stream.resume_reading()
