"""Receives one snapshot at a time into a directory of its own. When every byte is verified, the node installs it.

    receiving   chunks are checked and written, in the order in which they arrive
    verifying   every file is synced, read again and compared with the offer's checksum; damaged files are fetched again
    inspecting  the state machine verifies every record, and that this is the announced checkpoint
    installing  the node installs it or refuses; if the node is busy, it is asked again

Rules:

- A snapshot counts only after the node has switched to its directory. Before that, a crash or an error leaves
  only a leftover.
- The stream may break and come back with the same offer. An offer of a newer snapshot replaces the one that is
  arriving, unless that is being verified already.
- A thread does all work on files, one task at a time, in order. If more than `WAITING_BYTES_MAX` wait for it, the
  stream is not read until they are fewer.
- If the disk is full or fails, the snapshot ends and its files are removed.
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

# If the disk is slower than the network, the sender must wait. Otherwise this process would need more and more memory.
WAITING_BYTES_MAX = 4 * 1024 * 1024
# Sync this often while receiving. If a gigabyte were synced at the end, logs on the same disk would wait for seconds.
SYNC_BYTES = 2 * 1024 * 1024
# The sender tries to come back for about 20 s. After that, nobody needs the bytes that have arrived.
KEPT_S = 60.0
# A node cannot install while it flushes or syncs in a thread. Asking the node again is cheap; sending the snapshot
# again is not. After 10 s it is more than a flush, and the sender should know.
INSTALL_RETRY_S = 0.2
INSTALL_ATTEMPTS_MAX = 50


class SnapshotHandler(Protocol):
    """The parts of the node that the receiver uses."""

    def snapshot_offered(self, peer: str, checkpoint: Checkpoint) -> KvError | None:
        """Return None if the peer may send this snapshot now, otherwise the reason."""

    def snapshot_held(self, checkpoint: Checkpoint) -> bool:
        """Return whether the node holds all of this already. Then it is not sent, and counts as installed."""

    def snapshot_received(
        self, peer: str, checkpoint: Checkpoint, path: str, finish: Callable[[KvError | None], None]
    ) -> None:
        """Install the verified and synced checkpoint in `path`, by switching the `StateDirectory` to it.

        In any case call `finish` once, with None or an error; the sender gets it. If the node did not switch, the
        files are removed. If the error has the code `unavailable`, the node is asked again for a while before the
        sender gets it.
        """


class Worker:
    """Does work on files in a thread, one task after the other. Then it calls `done(result, error)` on the loop."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        # Bounded by its users: one task for the chunks of each stream, and one for each state of a snapshot.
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
    """A snapshot that is arriving. While work on it runs, its positions and files belong to the worker's thread."""

    peer: str
    offer: Offer
    path: str
    positions: list[int]
    countdown: Countdown
    state: _State = _State.RECEIVING
    inbound: _Inbound | None = None
    chunks: list[Chunk] = []
    waiting_bytes: int = 0
    unsynced: set[int] = set()  # the numbers of files
    unsynced_bytes: int = 0
    is_writing: bool = False
    install_attempts: int = 0

    def drop_chunks(self) -> None:
        """Forget the chunks that are not being written yet."""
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
        """`kept_s` is how long an incomplete snapshot waits for its sender to reconnect."""
        self._kept_s = kept_s
        self._env = env
        self._inspect = inspect
        self._directory = directory
        self._handler = handler
        self._log = log
        self._worker = Worker(env)
        self._partial: _Partial | None = None
        self._installed = ""  # the id of the last installed snapshot: its sender may not know yet that it is installed
        self._is_stopped = False

    def accept(self, peer: str) -> _Inbound:
        """Return the handler for a stream on which a peer sends a snapshot."""
        return _Inbound(self, peer)

    def stop(self) -> None:
        """Accept nothing more. The next start removes a snapshot that is not installed."""
        self._is_stopped = True
        partial = self._partial
        if partial is not None:
            self._forget(partial, Unavailable("this node is stopping", code="shutting_down"))

    async def finish(self) -> None:
        """Wait until no thread works here any more. Call `stop` first."""
        await self._worker.finish()

    @property
    def is_active(self) -> bool:
        """Whether a snapshot is arriving, or files are being removed after one."""
        return self._partial is not None or self._worker.is_busy

    @property
    def progress(self) -> tuple[int, int]:
        """(written, total) bytes of the snapshot that is arriving; zeroes if there is none."""
        partial = self._partial
        return (sum(partial.positions), partial.offer.size_bytes) if partial is not None else (0, 0)

    # --- messages of the sender ---------------------------------------------------------------------------------------

    def offered(self, inbound: _Inbound, offer: Offer) -> None:
        if self._is_stopped:
            inbound.break_off(Unavailable("this node is stopping", code="shutting_down"))
            return
        # The node may hold it already, for example if it died during the install. A refusal would make the sender wait.
        if offer.id == self._installed or self._handler.snapshot_held(offer.checkpoint):
            inbound.send(Done())
            return
        partial = self._partial
        if partial is not None and partial.state is not _State.RECEIVING:
            # The verified one is worth more than a new one. The sender will ask again.
            inbound.break_off(Unavailable("another snapshot is being installed here", code="unavailable"))
            return
        refusal = self._handler.snapshot_offered(inbound.peer, offer.checkpoint)
        if refusal is not None:
            inbound.send(Done(refusal.code, refusal.message))
            return
        if partial is not None and (partial.peer, partial.offer) == (inbound.peer, offer):
            self._resume(partial, inbound)
            return
        if partial is not None:
            self._discard(partial, Unavailable("a newer snapshot is on its way here", code="unavailable"))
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
            partial.inbound.break_off(Unavailable("the sender came back on another stream", code="closed"))
        partial.inbound = inbound
        inbound.partial = partial
        if not partial.is_writing:
            inbound.send(Want(tuple(partial.positions)))
        # Otherwise `_written` sends it, when the positions are known.

    def chunk_received(self, partial: _Partial, chunk: Chunk) -> None:
        if partial.state is not _State.RECEIVING or not partial.inbound or not partial.inbound.has_sent_want:
            self._out_of_order(partial, "a chunk")
            return
        partial.chunks.append(chunk)
        partial.waiting_bytes += len(chunk.data)
        if partial.waiting_bytes >= WAITING_BYTES_MAX:
            partial.inbound.pause()
        self._write(partial)

    def end_received(self, partial: _Partial) -> None:
        if partial.state is not _State.RECEIVING or not partial.inbound or not partial.inbound.has_sent_want:
            self._out_of_order(partial, "an end")
            return
        partial.inbound.has_ended = True
        self._verify_when_written(partial)

    def _out_of_order(self, partial: _Partial, what: str) -> None:
        if partial.inbound is not None:
            partial.inbound.break_off(Refused(f"{what} out of order ({partial.state.value})", code="malformed_frame"))

    def stream_lost(self, inbound: _Inbound) -> None:
        partial = inbound.partial
        if partial is None or partial.inbound is not inbound:
            return
        partial.inbound = None
        if partial.state is _State.RECEIVING and not self._is_stopped:
            partial.countdown.start(self._kept_s, self._given_up, partial)

    def _given_up(self, partial: _Partial) -> None:
        self._discard(partial, Unavailable("the sender did not come back", code="timeout"))

    # --- writing ------------------------------------------------------------------------------------------------------

    def _prepare(self, partial: _Partial) -> None:
        """Make the directory and reserve the space, so that a full disk is noticed at once. Runs in a thread."""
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
        """Write chunks, and count in `positions` what was written. Runs in a thread.

        Raises `Unavailable` if a chunk was damaged on the way or not wanted, and OSError if the disk fails.
        """
        file, number = None, -1
        try:
            for chunk in chunks:
                if not wire.is_whole(chunk):
                    raise Unavailable("a chunk was damaged on its way", code="unavailable")
                if (
                    chunk.file >= len(partial.positions)
                    or chunk.offset != partial.positions[chunk.file]
                    or chunk.offset + len(chunk.data) > partial.offer.files[chunk.file].size_bytes
                ):
                    raise Unavailable("a chunk arrived that was not wanted", code="unavailable")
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
            # The chunks before it are written. The sender comes back for the rest.
            partial.drop_chunks()
            if inbound is not None and inbound.has_sent_want:
                inbound.break_off(error)
                return
        elif error is not None:
            self._failed(partial, error)
            return
        partial.waiting_bytes = sum(len(chunk.data) for chunk in partial.chunks)
        self._write(partial)  # even if their stream is lost: then they need not be sent again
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
        """Sync all files, and return the numbers of those that differ from the offer. Runs in a thread."""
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
            self._log.warning("a snapshot came damaged; fetching again", sender=partial.peer, files=names)
            for number in bad:
                partial.positions[number] = 0
            partial.state = _State.RECEIVING
            inbound = partial.inbound
            if inbound is None:  # the stream was lost meanwhile; the sender comes back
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
            error = InternalError("the snapshot does not hold what was announced", code="state_damaged")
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
        assert partial.state in (_State.INSTALLING, _State.OVER), "an install ends once"
        if partial.state is _State.OVER:
            return  # the receiver was stopped meanwhile
        if refusal is not None and refusal.code == "unavailable" and partial.install_attempts < INSTALL_ATTEMPTS_MAX:
            partial.countdown.start(INSTALL_RETRY_S, self._request_install, partial)
            return
        if refusal is None:
            self._installed = partial.offer.id
        self._end(partial, refusal)

    # --- endings ------------------------------------------------------------------------------------------------------

    def _failed(self, partial: _Partial, error: BaseException) -> None:
        if not isinstance(error, KvError):
            code = "storage_failed" if isinstance(error, OSError) else "state_damaged"
            error = InternalError(f"the snapshot cannot be received here: {error}", code=code)
        self._log.error("a snapshot could not be received", sender=partial.peer, code=error.code, reason=str(error))
        self._end(partial, error)

    def _end(self, partial: _Partial, error: KvError | None) -> None:
        """End the snapshot, and tell the sender the result. This is final."""
        inbound, partial.inbound = partial.inbound, None
        if inbound is not None:
            inbound.partial = None
            inbound.send(Done(error.code, error.message) if error else Done())
        self._discard(partial, None)

    def _discard(self, partial: _Partial, error: KvError | None) -> None:
        """Forget the snapshot. Remove its directory, and after an install the former state."""
        self._forget(partial, error)
        if self._is_stopped:
            return
        leftovers = self._directory.leftovers()

        def removed(_: None, error: BaseException | None) -> None:
            if error is not None:
                self._log.warning("leftovers stay until the next start", error=str(error))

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
        self.has_sent_want = False  # a Want was sent on this stream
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
            self.break_off(Refused(f"{type(message).__name__} is not expected here", code="malformed_frame"))
        # Otherwise it was still on its way when this stream's snapshot ended.

    def drained(self) -> None:
        """Do nothing: the few short messages from here never fill the stream."""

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
        """Close the stream with an error. The sender may come back."""
        if self._stream is not None:
            self._stream.close(error, tell=True)

    def pause(self) -> None:
        if self._stream is not None:
            self._stream.pause_reading()

    def resume(self) -> None:
        if self._stream is not None:
            self._stream.resume_reading()
