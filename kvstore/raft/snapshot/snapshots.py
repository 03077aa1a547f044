"""Takes, sends and receives snapshots. This is the only part of `snapshot/` that a node uses.

If a peer needs entries older than our log, it gets a copy of the state. A thread writes this checkpoint of the state
machine while the node goes on. The files are sent over a connection of their own. All peers that ask while a checkpoint
is still being written share it.

The node decides which peer needs a snapshot, which peer may send one, and how an installed one changes the log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

from msgspec import Struct

from kvstore.protocol.errors import InternalError, KvError, Unavailable
from kvstore.raft.model.fsm import Checkpoint, StateMachine
from kvstore.raft.snapshot.files import take
from kvstore.raft.snapshot.messages import Offer
from kvstore.raft.snapshot.receiver import SnapshotHandler, SnapshotReceiver, Worker
from kvstore.raft.snapshot.sender import Pace, Sending
from kvstore.raft.snapshot.state_directory import StateDirectory
from kvstore.raft.wire.transport import Purpose, Transport
from kvstore.system.env import Environment, Log
from kvstore.system.timing.throttle import Throttle

__all__ = ["SnapshotHandler", "Snapshots", "StateDirectory"]

# Half of the throughput of a gigabit link or a modest disk, so that requests have the other half.
BYTES_PER_S = 64 * 1024 * 1024

T = TypeVar("T")
Done = Callable[[KvError | None, Checkpoint | None], None]


class _Copy(Struct, eq=False):
    """A checkpoint on disk, and the peers that get it. It is removed after the last of them has finished."""

    path: str
    offer: Offer | None = None  # None while it is being written
    peers: set[str] = set()


class _Recipient(Struct, eq=False):
    """A peer that gets a snapshot."""

    done: Done
    copy: _Copy
    sending: Sending | None = None


class Snapshots:
    """All snapshots of one node. Call its methods on the event loop."""

    def __init__(
        self,
        env: Environment,
        machine: StateMachine,
        directory: StateDirectory,
        transport: Transport,
        handler: SnapshotHandler,
        log: Log,
        *,
        bytes_per_s: int = BYTES_PER_S,
    ) -> None:
        self._env = env
        self._machine = machine
        self._directory = directory
        self._transport = transport
        self._pace = Pace(env, bytes_per_s)
        self._log = log
        self._worker = Worker(env)
        self._recipients: dict[str, _Recipient] = {}
        self._new_copy: _Copy | None = None
        self._unfinished = 0  # includes cancelled ones whose last read still runs in a thread
        self._all_finished: asyncio.Event | None = None
        self._is_stopped = False
        self._sent_count = self._failed_count = 0
        self.receiver = SnapshotReceiver(env, lambda path: machine.inspect(path), directory, handler, log)
        transport.accept_streams(Purpose.SNAPSHOT, self.receiver.accept)

    def send(self, peer: str, done: Done) -> None:
        """Take a checkpoint and send it to `peer`.

        Later `done(error, checkpoint)` is called once on the loop: with an error, or with the installed checkpoint. It
        is not called after `stop`. Codes: the peer's own if it refused; `closed` after `cancel`; `storage_failed`;
        `unavailable` or `timeout` if many attempts failed to reach the peer.
        """
        assert peer not in self._recipients, f"a snapshot is on its way to {peer} already"
        assert not self._is_stopped
        copy = self._new_copy
        if copy is None:
            copy = self._new_copy = _Copy(self._directory.new_checkpoint())
            self._take(copy)
        copy.peers.add(peer)
        self._recipients[peer] = _Recipient(done, copy)

    def run_in_background(
        self, work: Callable[[str, Callable[[], bool]], T], done: Callable[[T, BaseException | None], None]
    ) -> None:
        """Run `work(scratch_path, is_cancelled)` in the thread that takes checkpoints, then `done` on the loop.

        `work` must call `is_cancelled` often, which also throttles it unless a repair or a snapshot is waiting.
        """
        path, throttle = self._directory.new_checkpoint(), Throttle(self._env.clock.monotonic)

        def is_cancelled() -> bool:
            if not (self._is_stopped or self._machine.damage or self._recipients or self.receiver.is_active):
                throttle.pause()
            return self._is_stopped

        def run() -> T:
            try:
                return work(path, is_cancelled)
            finally:
                self._env.files.remove_tree(path)

        def ended(result: T, error: BaseException | None) -> None:
            self._directory.release(path)
            if not self._is_stopped:
                done(result, error)

        self._worker.run(run, ended)

    @property
    def taking(self) -> bool:
        """Whether a thread may be using the state machine now."""
        return self._worker.is_busy

    @property
    def is_active(self) -> bool:
        """Whether a snapshot is being written, sent, received or removed."""
        return bool(self._recipients) or self._worker.is_busy or self.receiver.is_active

    def offer_to(self, peer: str) -> Offer | None:
        """Return the snapshot that is on its way to a peer; None if there is none, or it is still being written."""
        recipient = self._recipients.get(peer)
        return None if recipient is None else recipient.copy.offer

    @property
    def receiving_bytes(self) -> tuple[int, int]:
        """(received, total) of the snapshot that is arriving here; zeroes if there is none."""
        return self.receiver.progress

    def statistics(self) -> dict[str, int]:
        """Return numbers for operators, by name."""
        received_bytes, total_bytes = self.receiving_bytes
        return {
            "snapshots_sent_total": self._sent_count,
            "snapshots_failed_total": self._failed_count,
            "snapshots_sending": len(self._recipients),
            "snapshot_received_bytes": received_bytes,
            "snapshot_receiving_bytes": total_bytes,
        }

    def cancel(self, peer: str) -> None:
        """Stop sending to a peer, if it is getting a snapshot. Then its `done` is called with the code `closed`."""
        recipient = self._recipients.pop(peer, None)
        if recipient is None:
            return
        error = Unavailable("the snapshot was cancelled", code="closed")
        self._env.scheduler.call_soon(self._report, recipient, error)
        if recipient.sending is None:
            self._release(recipient.copy, peer)
        else:
            recipient.sending.cancel(error)

    def cancel_all(self) -> None:
        for peer in list(self._recipients):
            self.cancel(peer)

    def stop(self) -> None:
        """Stop sending and receiving. No `done` is called any more. Threads may still be working: see `finish`."""
        self._is_stopped = True
        self.cancel_all()
        self.receiver.stop()

    async def finish(self) -> None:
        """Stop, and wait until no thread uses the state machine or its files."""
        self.stop()
        while self._unfinished:
            self._all_finished = asyncio.Event()
            await self._all_finished.wait()
        await self._worker.finish()
        await self.receiver.finish()

    # --- taking -------------------------------------------------------------------------------------------------------

    def _take(self, copy: _Copy) -> None:
        snapshot_id = f"{self._env.rng.getrandbits(64):016x}"
        self._worker.run(
            lambda: take(self._env.files, self._machine, copy.path, snapshot_id),
            lambda offer, error: self._copy_written(copy, offer, error),
        )

    def _copy_written(self, copy: _Copy, offer: Offer | None, error: BaseException | None) -> None:
        if self._new_copy is copy:
            self._new_copy = None
        if error is not None:
            self._directory.release(copy.path)
            failure = _as_kv_error(error)
            for peer in sorted(copy.peers):
                self._report(self._recipients.pop(peer), failure)
            return
        assert offer is not None
        copy.offer = offer
        if not copy.peers:
            self._remove(copy)  # all peers were cancelled
            return
        for peer in sorted(copy.peers):
            self._start(peer, self._recipients[peer], offer)

    def _start(self, peer: str, recipient: _Recipient, offer: Offer) -> None:
        self._unfinished += 1
        recipient.sending = Sending(
            self._env,
            self._transport,
            self._pace,
            peer,
            recipient.copy.path,
            offer,
            lambda error: self._sent(peer, recipient, error),
        )
        recipient.sending.start()

    # --- done ---------------------------------------------------------------------------------------------------------

    def _sent(self, peer: str, recipient: _Recipient, error: KvError | None) -> None:
        self._unfinished -= 1
        if self._all_finished is not None:
            self._all_finished.set()
        is_current = self._recipients.get(peer) is recipient
        if is_current:
            del self._recipients[peer]
        self._release(recipient.copy, peer)
        if is_current:
            self._report(recipient, error)

    def _report(self, recipient: _Recipient, error: KvError | None) -> None:
        if self._is_stopped:
            return
        if error is not None:
            self._failed_count += error.code not in ("closed", "snapshot_declined")
            recipient.done(error, None)
        else:
            assert recipient.copy.offer is not None
            self._sent_count += 1
            recipient.done(None, recipient.copy.offer.checkpoint)

    def _release(self, copy: _Copy, peer: str) -> None:
        copy.peers.discard(peer)
        if not copy.peers and copy.offer is not None:
            self._remove(copy)
        elif not copy.peers and self._new_copy is copy:
            self._new_copy = None  # nobody needs it now; the next peer gets a newer one

    def _remove(self, copy: _Copy) -> None:
        def removed(_: None, error: BaseException | None) -> None:
            self._directory.release(copy.path)
            if error is not None:
                self._log.warning("a sent checkpoint stays until the next start", path=copy.path, error=str(error))

        self._worker.run(lambda: self._env.files.remove_tree(copy.path), removed)


def _as_kv_error(error: BaseException) -> KvError:
    if isinstance(error, KvError):
        return error
    if isinstance(error, OSError):
        return Unavailable(f"taking a snapshot failed: {error}", code="storage_failed")
    return InternalError(f"taking a snapshot failed: {error!r}")
