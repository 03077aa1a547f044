"""Coordinates taking, sending and receiving snapshots.

A peer that needs compacted entries receives a checkpoint of the state machine instead. The checkpoint is written in a
thread and sent over a dedicated connection. Peers that need one while it is still being written share it.

`raft/replicas.py` decides which peers need a snapshot, and `raft/installer.py` whether to install one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

from msgspec import Struct

from kvstore.protocol.errors import InternalError, KvError, Unavailable
from kvstore.raft.model.fsm import Checkpoint, StateMachine
from kvstore.raft.snapshot.files import take_snapshot
from kvstore.raft.snapshot.messages import Offer
from kvstore.raft.snapshot.receiver import SnapshotReceiver, Worker
from kvstore.raft.snapshot.sender import BandwidthLimiter, SnapshotSender
from kvstore.raft.snapshot.state_directory import StateDirectory
from kvstore.raft.wire.transport import Purpose, Transport
from kvstore.system.env import Environment, Log
from kvstore.system.timing.throttle import Throttle

# Half the throughput of a gigabit link or a modest disk, which leaves the other half for requests.
BANDWIDTH_BYTES_PER_S = 64 * 1024 * 1024

T = TypeVar("T")
Done = Callable[[KvError | None, Checkpoint | None], None]


class _SharedCheckpoint(Struct, eq=False):
    """A checkpoint on disk, which is removed once the last of its recipients has finished."""

    path: str
    offer: Offer | None = None  # None while it is being written
    peers: set[str] = set()


class _Recipient(Struct, eq=False):
    done: Done
    checkpoint: _SharedCheckpoint
    sender: SnapshotSender | None = None


class Snapshots:
    """Manages a node's snapshots. Call all methods on the event loop."""

    def __init__(
        self,
        env: Environment,
        machine: StateMachine,
        directory: StateDirectory,
        transport: Transport,
        log: Log,
        *,
        bytes_per_s: int = BANDWIDTH_BYTES_PER_S,
    ) -> None:
        self._env = env
        self._machine = machine
        self._directory = directory
        self._transport = transport
        self._limiter = BandwidthLimiter(env, bytes_per_s)
        self._log = log
        self._worker = Worker(env)
        self._recipients: dict[str, _Recipient] = {}
        self._pending_checkpoint: _SharedCheckpoint | None = None
        self._sender_count = 0  # includes cancelled senders whose last read is still running
        self._all_finished: asyncio.Event | None = None
        self._is_stopped = False
        self._sent_count = self._failed_count = 0
        self.installed_count = 0
        self.receiver = SnapshotReceiver(env, lambda path: machine.inspect(path), directory, log)
        transport.accept_streams(Purpose.SNAPSHOT, self.receiver.accept)

    def send(self, peer: str, done: Done) -> None:
        """Take a checkpoint and send it to `peer`.

        Unless `stop` is called first, `done(error, checkpoint)` is called once on the loop, with either an error or the
        installed checkpoint. The error is the peer's own rejection, `closed` after `cancel`, `storage_failed`, or
        `unavailable` or `timeout` if the peer stays unreachable.
        """
        assert peer not in self._recipients, f"a snapshot is already being sent to {peer}"
        assert not self._is_stopped
        checkpoint = self._pending_checkpoint
        if checkpoint is None:
            checkpoint = self._pending_checkpoint = _SharedCheckpoint(self._directory.new_checkpoint())
            self._take_checkpoint(checkpoint)
        checkpoint.peers.add(peer)
        self._recipients[peer] = _Recipient(done, checkpoint)

    def run_in_background(
        self, work: Callable[[str, Callable[[], bool]], T], done: Callable[[T, BaseException | None], None]
    ) -> None:
        """Run `work(scratch_path, is_cancelled)` in the thread that takes checkpoints, then `done` on the loop.

        `work` must call `is_cancelled` often, which also throttles it unless a repair or a snapshot is waiting.
        """
        path = self._directory.new_checkpoint()
        throttle = Throttle(self._env.clock.monotonic)

        def is_cancelled() -> bool:
            if not (self._is_stopped or self._machine.damage or self._recipients or self.receiver.is_active):
                throttle.pause()
            return self._is_stopped

        def run() -> T:
            try:
                return work(path, is_cancelled)
            finally:
                self._env.files.remove_tree(path)

        def on_done(result: T, error: BaseException | None) -> None:
            self._directory.release(path)
            if not self._is_stopped:
                done(result, error)

        self._worker.run(run, on_done)

    @property
    def is_using_machine(self) -> bool:
        """Whether a thread may be using the state machine now."""
        return self._worker.is_busy

    @property
    def is_active(self) -> bool:
        """Whether a snapshot is being written, sent, received or removed."""
        return bool(self._recipients) or self._worker.is_busy or self.receiver.is_active

    def offer_to(self, peer: str) -> Offer | None:
        recipient = self._recipients.get(peer)
        return None if recipient is None else recipient.checkpoint.offer

    @property
    def receiving_bytes(self) -> tuple[int, int]:
        return self.receiver.progress

    def statistics(self) -> dict[str, int]:
        received_bytes, total_bytes = self.receiving_bytes
        return {
            "snapshots_sent_total": self._sent_count,
            "snapshots_failed_total": self._failed_count,
            "snapshots_installed_total": self.installed_count,
            "snapshots_sending": len(self._recipients),
            "snapshot_received_bytes": received_bytes,
            "snapshot_receiving_bytes": total_bytes,
        }

    def cancel(self, peer: str) -> None:
        """Cancel any transfer to `peer`. Its `done` callback receives the error code `closed`."""
        recipient = self._recipients.pop(peer, None)
        if recipient is None:
            return
        error = Unavailable("the snapshot was cancelled", code="closed")
        self._env.scheduler.call_soon(self._report, recipient, error)
        if recipient.sender is None:
            self._release(recipient.checkpoint, peer)
        else:
            recipient.sender.cancel(error)

    def cancel_all(self) -> None:
        for peer in list(self._recipients):
            self.cancel(peer)

    def stop(self) -> None:
        """Stop all transfers without calling their callbacks. Use `finish` to wait for running threads."""
        self._is_stopped = True
        self.cancel_all()
        self.receiver.stop()

    async def finish(self) -> None:
        """Stop, and wait until no thread uses the state machine or its files."""
        self.stop()
        while self._sender_count:
            self._all_finished = asyncio.Event()
            await self._all_finished.wait()
        await self._worker.finish()
        await self.receiver.finish()

    def _take_checkpoint(self, checkpoint: _SharedCheckpoint) -> None:
        snapshot_id = f"{self._env.rng.getrandbits(64):016x}"
        self._worker.run(
            lambda: take_snapshot(self._env.files, self._machine, checkpoint.path, snapshot_id),
            lambda offer, error: self._on_checkpoint_written(checkpoint, offer, error),
        )

    def _on_checkpoint_written(
        self, checkpoint: _SharedCheckpoint, offer: Offer | None, error: BaseException | None
    ) -> None:
        if self._pending_checkpoint is checkpoint:
            self._pending_checkpoint = None
        if error is not None:
            self._directory.release(checkpoint.path)
            failure = _as_kv_error(error)
            for peer in sorted(checkpoint.peers):
                self._report(self._recipients.pop(peer), failure)
            return
        assert offer is not None
        checkpoint.offer = offer
        if not checkpoint.peers:
            self._remove(checkpoint)  # all peers were cancelled
            return
        for peer in sorted(checkpoint.peers):
            self._start(peer, self._recipients[peer], offer)

    def _start(self, peer: str, recipient: _Recipient, offer: Offer) -> None:
        self._sender_count += 1
        recipient.sender = SnapshotSender(
            self._env,
            self._transport,
            self._limiter,
            peer,
            recipient.checkpoint.path,
            offer,
            lambda error: self._on_sent(peer, recipient, error),
        )
        recipient.sender.start()

    def _on_sent(self, peer: str, recipient: _Recipient, error: KvError | None) -> None:
        self._sender_count -= 1
        if self._all_finished is not None:
            self._all_finished.set()
        is_current = self._recipients.get(peer) is recipient
        if is_current:
            del self._recipients[peer]
        self._release(recipient.checkpoint, peer)
        if is_current:
            self._report(recipient, error)

    def _report(self, recipient: _Recipient, error: KvError | None) -> None:
        if self._is_stopped:
            return
        if error is not None:
            self._failed_count += error.code not in ("closed", "snapshot_declined")
            recipient.done(error, None)
        else:
            assert recipient.checkpoint.offer is not None
            self._sent_count += 1
            recipient.done(None, recipient.checkpoint.offer.checkpoint)

    def _release(self, checkpoint: _SharedCheckpoint, peer: str) -> None:
        checkpoint.peers.discard(peer)
        if not checkpoint.peers and checkpoint.offer is not None:
            self._remove(checkpoint)
        elif not checkpoint.peers and self._pending_checkpoint is checkpoint:
            self._pending_checkpoint = None  # unused, so let the next peer get a fresh one

    def _remove(self, checkpoint: _SharedCheckpoint) -> None:
        def on_removed(_: None, error: BaseException | None) -> None:
            self._directory.release(checkpoint.path)
            if error is not None:
                self._log.warning(
                    "could not remove a checkpoint; will retry at the next start",
                    path=checkpoint.path,
                    error=str(error),
                )

        self._worker.run(lambda: self._env.files.remove_tree(checkpoint.path), on_removed)


def _as_kv_error(error: BaseException) -> KvError:
    if isinstance(error, KvError):
        return error
    if isinstance(error, OSError):
        return Unavailable(f"taking a snapshot failed: {error}", code="storage_failed")
    return InternalError(f"taking a snapshot failed: {error!r}")
