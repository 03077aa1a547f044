"""Receives one snapshot at a time into a new directory, verifies it, and hands it to the node to install.

    receiving   chunks are checked and written in order of arrival
    verifying   every file is synced, reread and compared with the offer's checksum; damaged files are refetched
    inspecting  the state machine verifies every record, and the checkpoint is compared with the offer
    installing  the node installs or rejects the snapshot; retried while the node is busy

- A snapshot takes effect only when the node switches to its directory. An earlier crash leaves only unused files.
- An interrupted transfer resumes if the sender repeats its offer. A different offer replaces the current transfer,
  unless verification has started.
- All file I/O runs sequentially in a thread. Reading from the stream pauses while `BUFFERED_BYTES_MAX` are queued.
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
BUFFERED_BYTES_MAX = 4 * 1024 * 1024
# Sync incrementally, because syncing a gigabyte at the end would stall any log on the same disk for seconds.
SYNC_INTERVAL_BYTES = 2 * 1024 * 1024
# How long a partial snapshot is kept. The sender stops trying to reconnect after about 10 s.
RESUME_TIMEOUT_S = 60.0
# A node cannot install a snapshot during a flush or a threaded sync, and retrying is far cheaper than resending. After
# 10 s, which is longer than a normal flush, the error is reported to the sender.
INSTALL_RETRY_DELAY_S = 0.2
INSTALL_ATTEMPTS_MAX = 50


class SnapshotHandler(Protocol):
    """The parts of the node that the receiver uses."""

    def snapshot_offered(self, peer: str, checkpoint: Checkpoint) -> KvError | None:
        """Return None to accept the offered snapshot, or an error to reject it."""

    def is_snapshot_redundant(self, checkpoint: Checkpoint) -> bool:
        """Return whether the node already has this data, in which case the transfer is skipped and succeeds."""

    def snapshot_received(
        self, peer: str, checkpoint: Checkpoint, path: str, finish: Callable[[KvError | None], None]
    ) -> None:
        """Install the verified and synced checkpoint in `path` by switching the `StateDirectory` to it.

        Call `finish` exactly once, with None or an error to report to the sender. An `unavailable` error is retried for
        a while first. The directory is then removed, unless the node has switched to it or retained it.
        """


class Worker:
    """Runs tasks sequentially in a thread, and calls each task's `done(result, error)` on the loop."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        # Bounded by the callers, which queue one task per stream for chunks, and one per phase of a snapshot.
        self._tasks: deque[tuple[Callable[[], Any], Callable[[Any, BaseException | None], None]]] = deque()
        self.is_busy = False
        self._idle: asyncio.Event | None = None

    def run(self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], None]) -> None:
        self._tasks.append((work, done))
        self._run_next()

    def _run_next(self) -> None:
        if self.is_busy:
            return
        if not self._tasks:
            if self._idle is not None:
                self._idle.set()
            return
        self.is_busy = True
        work, done = self._tasks.popleft()

        def on_done(result: Any, error: BaseException | None) -> None:
            self.is_busy = False
            try:
                done(result, error)
            finally:
                self._run_next()

        self._env.scheduler.run_in_thread(work, on_done)

    async def finish(self) -> None:
        while self.is_busy or self._tasks:
            self._idle = asyncio.Event()
            await self._idle.wait()


class _State(Enum):
    RECEIVING = "receiving"
    VERIFYING = "verifying"
    INSTALLING = "installing"
    FINISHED = "finished"


class _Transfer(Struct, eq=False):
    """An incoming snapshot. While a task is running, the worker thread owns its positions and files."""

    peer: str
    offer: Offer
    path: str
    positions: list[int]
    countdown: Countdown
    state: _State = _State.RECEIVING
    inbound: _InboundStream | None = None
    chunks: list[Chunk] = []
    waiting_bytes: int = 0
    unsynced: set[int] = set()  # indexes into `offer.files`
    unsynced_bytes: int = 0
    is_writing: bool = False
    install_attempts: int = 0

    def drop_chunks(self) -> None:
        self.chunks.clear()
        self.waiting_bytes = 0


class SnapshotReceiver:
    def __init__(
        self,
        env: Environment,
        inspect: Callable[[str], Checkpoint],
        directory: StateDirectory,
        log: Log,
    ) -> None:
        self._resume_timeout_s = RESUME_TIMEOUT_S
        self._env = env
        self._inspect = inspect
        self._directory = directory
        self.handler: SnapshotHandler
        """The owner must assign this before the transport starts."""
        self._log = log
        self._worker = Worker(env)
        self._transfer: _Transfer | None = None
        self._installed_id = ""  # the last installed snapshot, in case its sender missed the result
        self._is_stopped = False

    def accept(self, peer: str) -> _InboundStream:
        return _InboundStream(self, peer)

    def shorten_resume_timeout(self, timeout_s: float) -> None:
        """From now on, wait at most `timeout_s` for a sender to reconnect, even if it is already disconnected."""
        if timeout_s >= self._resume_timeout_s:
            return
        self._resume_timeout_s = timeout_s
        transfer = self._transfer
        if transfer is not None and transfer.state is _State.RECEIVING and transfer.inbound is None:
            transfer.countdown.start(timeout_s, self._on_resume_timeout, transfer)

    def stop(self) -> None:
        """Stop receiving. Any partial snapshot is removed at the next startup."""
        self._is_stopped = True
        transfer = self._transfer
        if transfer is not None:
            self._close(transfer, Unavailable("this node is stopping", code="shutting_down"))

    async def finish(self) -> None:
        """Wait for the worker thread to become idle. Call `stop` first."""
        await self._worker.finish()

    @property
    def is_active(self) -> bool:
        """Whether a snapshot is being received or cleaned up."""
        return self._transfer is not None or self._worker.is_busy

    @property
    def progress(self) -> tuple[int, int]:
        """The (written, total) bytes of the incoming snapshot, or (0, 0)."""
        transfer = self._transfer
        return (sum(transfer.positions), transfer.offer.size_bytes) if transfer is not None else (0, 0)

    # --- messages from the sender -------------------------------------------------------------------------------------

    def offer_received(self, inbound: _InboundStream, offer: Offer) -> None:
        if self._is_stopped:
            inbound.abort(Unavailable("this node is stopping", code="shutting_down"))
            return
        # The node may already have it, for example after a crash mid-install. An error would make the sender back off.
        if offer.id == self._installed_id or self.handler.is_snapshot_redundant(offer.checkpoint):
            inbound.send(Done())
            return
        transfer = self._transfer
        if transfer is not None and transfer.state is not _State.RECEIVING:
            # Prefer the snapshot that has fully arrived. The sender will retry.
            inbound.abort(Unavailable("another snapshot is being installed", code="unavailable"))
            return
        rejection = self.handler.snapshot_offered(inbound.peer, offer.checkpoint)
        if rejection is not None:
            inbound.send(Done(rejection.code, rejection.message))
            return
        if transfer is not None and (transfer.peer, transfer.offer) == (inbound.peer, offer):
            self._resume(transfer, inbound)
            return
        if transfer is not None:
            self._discard(transfer, Unavailable("superseded by a newer snapshot", code="unavailable"))
        self._start(inbound, offer)

    def _start(self, inbound: _InboundStream, offer: Offer) -> None:
        countdown = Countdown(self._env.scheduler.call_later)
        positions = [0] * len(offer.files)
        transfer = self._transfer = _Transfer(inbound.peer, offer, self._directory.new_state(), positions, countdown)
        transfer.inbound = inbound
        inbound.transfer = transfer
        self._log.info("receiving a snapshot", sender=transfer.peer, index=offer.index, size_bytes=offer.size_bytes)
        transfer.is_writing = True
        self._worker.run(lambda: self._prepare(transfer), lambda _, error: self._on_written(transfer, error))

    def _resume(self, transfer: _Transfer, inbound: _InboundStream) -> None:
        transfer.countdown.stop()
        if transfer.inbound is not None:
            transfer.inbound.abort(Unavailable("the sender reconnected on another stream", code="closed"))
        transfer.inbound = inbound
        inbound.transfer = transfer
        if not transfer.is_writing:
            inbound.send(Want(tuple(transfer.positions)))
        # Otherwise, `_on_written` sends it once the positions are known.

    def chunk_received(self, transfer: _Transfer, chunk: Chunk) -> None:
        if transfer.state is not _State.RECEIVING or not transfer.inbound or not transfer.inbound.has_sent_want:
            self._reject_unexpected(transfer, "Chunk")
            return
        transfer.chunks.append(chunk)
        transfer.waiting_bytes += len(chunk.data)
        if transfer.waiting_bytes >= BUFFERED_BYTES_MAX:
            transfer.inbound.pause()
        self._write(transfer)

    def end_received(self, transfer: _Transfer) -> None:
        if transfer.state is not _State.RECEIVING or not transfer.inbound or not transfer.inbound.has_sent_want:
            self._reject_unexpected(transfer, "End")
            return
        transfer.inbound.has_ended = True
        self._verify_when_written(transfer)

    def _reject_unexpected(self, transfer: _Transfer, message_type: str) -> None:
        if transfer.inbound is not None:
            transfer.inbound.abort(
                Refused(f"unexpected {message_type} message while {transfer.state.value}", code="malformed_frame")
            )

    def stream_lost(self, inbound: _InboundStream) -> None:
        transfer = inbound.transfer
        if transfer is None or transfer.inbound is not inbound:
            return
        transfer.inbound = None
        if transfer.state is _State.RECEIVING and not self._is_stopped:
            transfer.countdown.start(self._resume_timeout_s, self._on_resume_timeout, transfer)

    def _on_resume_timeout(self, transfer: _Transfer) -> None:
        self._discard(transfer, Unavailable("the sender did not reconnect", code="timeout"))

    # --- writing ------------------------------------------------------------------------------------------------------

    def _prepare(self, transfer: _Transfer) -> None:
        """Create and preallocate the files, so that a full disk is detected early. Runs in a thread."""
        files = self._env.files
        files.make_dirs(transfer.path)
        for info in transfer.offer.files:
            with closing(files.open(f"{transfer.path}/{info.name}", create=True)) as file:
                if info.size_bytes:
                    file.allocate(info.size_bytes)

    def _write(self, transfer: _Transfer) -> None:
        if transfer.is_writing or not transfer.chunks:
            return
        transfer.is_writing = True
        chunks, transfer.chunks = transfer.chunks, []
        self._worker.run(
            lambda: self._write_chunks(transfer, chunks), lambda _, error: self._on_written(transfer, error)
        )

    def _write_chunks(self, transfer: _Transfer, chunks: list[Chunk]) -> None:
        """Write chunks and advance `positions`. Runs in a thread.

        Raises `Unavailable` if a chunk is damaged or was not requested, or OSError if the disk fails.
        """
        file = None
        file_index = -1
        try:
            for chunk in chunks:
                if not wire.is_intact(chunk):
                    raise Unavailable("a chunk was damaged in transit", code="unavailable")
                if (
                    chunk.file >= len(transfer.positions)
                    or chunk.offset != transfer.positions[chunk.file]
                    or chunk.offset + len(chunk.data) > transfer.offer.files[chunk.file].size_bytes
                ):
                    raise Unavailable("received a chunk that was not requested", code="unavailable")
                if chunk.file != file_index:
                    if file is not None:
                        file.close()
                    file_index, file = chunk.file, self._open(transfer, chunk.file)
                assert file is not None
                file.write_at(chunk.offset, [chunk.data])
                transfer.positions[file_index] += len(chunk.data)
                transfer.unsynced.add(file_index)
                transfer.unsynced_bytes += len(chunk.data)
                if transfer.unsynced_bytes >= SYNC_INTERVAL_BYTES:
                    self._sync_written(transfer)
        finally:
            if file is not None:
                file.close()

    def _sync_written(self, transfer: _Transfer) -> None:
        for file_index in sorted(transfer.unsynced):
            with closing(self._open(transfer, file_index)) as file:
                file.sync()
        transfer.unsynced.clear()
        transfer.unsynced_bytes = 0

    def _open(self, transfer: _Transfer, file_index: int) -> File:
        return self._env.files.open(f"{transfer.path}/{transfer.offer.files[file_index].name}")

    def _on_written(self, transfer: _Transfer, error: BaseException | None) -> None:
        transfer.is_writing = False
        if transfer.state is _State.FINISHED:
            return
        inbound = transfer.inbound
        if isinstance(error, Unavailable):
            # The earlier chunks were written, and the sender will reconnect to send the rest.
            transfer.drop_chunks()
            if inbound is not None and inbound.has_sent_want:
                inbound.abort(error)
                return
        elif error is not None:
            self._fail(transfer, error)
            return
        transfer.waiting_bytes = sum(len(chunk.data) for chunk in transfer.chunks)
        self._write(transfer)  # even if the stream has closed, so that these chunks need not be resent
        if inbound is None:
            return
        if not inbound.has_sent_want:
            if not transfer.is_writing:
                inbound.send(Want(tuple(transfer.positions)))
            return
        if transfer.waiting_bytes < BUFFERED_BYTES_MAX:
            inbound.resume()
        self._verify_when_written(transfer)

    # --- verifying ----------------------------------------------------------------------------------------------------

    def _verify_when_written(self, transfer: _Transfer) -> None:
        inbound = transfer.inbound
        if inbound is None or not inbound.has_ended or transfer.is_writing or transfer.chunks:
            return
        if transfer.state is _State.RECEIVING:
            transfer.state = _State.VERIFYING
            self._worker.run(
                lambda: self._verify(transfer), lambda damaged, error: self._on_verified(transfer, damaged, error)
            )

    def _verify(self, transfer: _Transfer) -> list[int]:
        """Sync all files, and return the indexes of those that do not match the offer. Runs in a thread."""
        files = self._env.files
        damaged = []
        for file_index, info in enumerate(transfer.offer.files):
            with closing(self._open(transfer, file_index)) as file:
                file.sync()
            if describe(files, transfer.path, info.name) != info:
                damaged.append(file_index)
        files.sync_dir(transfer.path)
        return damaged

    def _on_verified(self, transfer: _Transfer, damaged: list[int] | None, error: BaseException | None) -> None:
        if transfer.state is _State.FINISHED:
            return
        if error is not None:
            self._fail(transfer, error)
            return
        if damaged:
            names = [transfer.offer.files[file_index].name for file_index in damaged]
            self._log.warning("refetching damaged snapshot files", sender=transfer.peer, files=names)
            for file_index in damaged:
                transfer.positions[file_index] = 0
            transfer.state = _State.RECEIVING
            inbound = transfer.inbound
            if inbound is None:  # the stream has closed, so wait for the sender to reconnect
                transfer.countdown.start(self._resume_timeout_s, self._on_resume_timeout, transfer)
            else:
                inbound.has_ended = False
                inbound.send(Want(tuple(transfer.positions)))
            return
        self._worker.run(
            lambda: self._inspect(transfer.path),
            lambda checkpoint, error: self._on_inspected(transfer, checkpoint, error),
        )

    def _on_inspected(self, transfer: _Transfer, checkpoint: Checkpoint | None, error: BaseException | None) -> None:
        if transfer.state is _State.FINISHED:
            return
        if error is None and checkpoint != transfer.offer.checkpoint:
            error = InternalError(
                "the received snapshot differs from the one that the sender announced", code="state_damaged"
            )
        if error is not None:
            self._fail(transfer, error)
            return
        transfer.state = _State.INSTALLING
        self._request_install(transfer)

    def _request_install(self, transfer: _Transfer) -> None:
        transfer.install_attempts += 1
        self.handler.snapshot_received(
            transfer.peer,
            transfer.offer.checkpoint,
            transfer.path,
            lambda rejection: self._on_install_done(transfer, rejection),
        )

    def _on_install_done(self, transfer: _Transfer, rejection: KvError | None) -> None:
        assert transfer.state in (_State.INSTALLING, _State.FINISHED), "no install is in progress"
        if transfer.state is _State.FINISHED:
            return  # the receiver has been stopped
        if (
            rejection is not None
            and rejection.code == "unavailable"
            and transfer.install_attempts < INSTALL_ATTEMPTS_MAX
        ):
            transfer.countdown.start(INSTALL_RETRY_DELAY_S, self._request_install, transfer)
            return
        if rejection is None:
            self._installed_id = transfer.offer.id
        self._end(transfer, rejection)

    # --- completion and cleanup ---------------------------------------------------------------------------------------

    def _fail(self, transfer: _Transfer, error: BaseException) -> None:
        if not isinstance(error, KvError):
            code = "storage_failed" if isinstance(error, OSError) else "state_damaged"
            error = InternalError(f"could not receive the snapshot: {error}", code=code)
        self._log.error("a snapshot could not be received", sender=transfer.peer, code=error.code, reason=str(error))
        self._end(transfer, error)

    def _end(self, transfer: _Transfer, error: KvError | None) -> None:
        inbound, transfer.inbound = transfer.inbound, None
        if inbound is not None:
            inbound.transfer = None
            inbound.send(Done(error.code, error.message) if error else Done())
        self._discard(transfer, None)

    def _discard(self, transfer: _Transfer, error: KvError | None) -> None:
        """Close the transfer and remove its directory or, after an install, the previous state."""
        self._close(transfer, error)
        if self._is_stopped:
            return
        leftovers = self._directory.leftovers()

        def on_removed(_: None, error: BaseException | None) -> None:
            if error is not None:
                self._log.warning("could not remove leftover files; will retry at the next start", error=str(error))

        self._worker.run(lambda: self._directory.remove_leftovers(leftovers), on_removed)

    def _close(self, transfer: _Transfer, error: KvError | None) -> None:
        transfer.state = _State.FINISHED
        transfer.drop_chunks()
        transfer.countdown.stop()
        if transfer.inbound is not None and error is not None:
            transfer.inbound.abort(error)
        transfer.inbound = None
        self._directory.release(transfer.path)
        if self._transfer is transfer:
            self._transfer = None


class _InboundStream:
    """The `StreamHandler` of a stream on which a peer sends us a snapshot."""

    def __init__(self, receiver: SnapshotReceiver, peer: str) -> None:
        self._receiver = receiver
        self.peer = peer
        self.transfer: _Transfer | None = None
        self.has_sent_want = False
        self.has_ended = False
        self._stream: Connection | None = None

    def opened(self, stream: Connection) -> None:
        self._stream = stream

    def received(self, peer: str, body: bytes) -> None:
        try:
            message = wire.decode(body)
        except Refused as error:
            self.abort(error)
            return
        transfer = self.transfer
        if transfer is None and isinstance(message, Offer):
            self._receiver.offer_received(self, message)
        elif transfer is not None and isinstance(message, Chunk):
            self._receiver.chunk_received(transfer, message)
        elif transfer is not None and isinstance(message, End):
            self._receiver.end_received(transfer)
        elif transfer is not None or isinstance(message, (Want, Done)):
            self.abort(Refused(f"unexpected {type(message).__name__} message", code="malformed_frame"))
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

    def abort(self, error: KvError) -> None:
        """Close the stream with an error. The sender may reconnect."""
        if self._stream is not None:
            self._stream.close(error, notify_peer=True)

    def pause(self) -> None:
        if self._stream is not None:
            self._stream.pause_reading()

    def resume(self) -> None:
        if self._stream is not None:
            self._stream.resume_reading()
