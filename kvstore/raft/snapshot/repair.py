"""Replaces a damaged or outvoted (`health/divergence.py`) state with a snapshot from another voter.

A node that can still apply entries keeps serving while its `SnapshotRequester` asks for a snapshot. Any other node runs
a `Repair` instead of consensus.

Any voter can send the snapshot, because a state contains only committed entries. The repair therefore needs no leader
and no majority. The snapshot must include the first entry of this node's log, so that there is no gap between them.

The log is opened read-only, which preserves the term, vote and entries. The damaged files remain in place until their
replacement is verified and durable, and are then kept for inspection. This follows "Protocol-Aware Recovery for
Consensus-Based Storage" (Alagappan et al., 2018).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from kvstore.protocol.alarms import ADVICE, REPLICAS_DIFFER, STATE_DAMAGED, damage_advice
from kvstore.protocol.errors import KvError, Refused, StartupError, Unavailable
from kvstore.raft.log.wal import Wal
from kvstore.raft.membership import proofs
from kvstore.raft.membership.roster import Roster, own_identity
from kvstore.raft.membership.saved import SavedMembers
from kvstore.raft.model.config import RaftConfig
from kvstore.raft.model.fsm import Checkpoint
from kvstore.raft.model.members import committed_configuration, newest_configuration
from kvstore.raft.snapshot.receiver import SnapshotReceiver
from kvstore.raft.snapshot.state_directory import StateDirectory
from kvstore.raft.wire import messages
from kvstore.raft.wire.probe import check_not_a_copy
from kvstore.raft.wire.transport import Identity, Purpose, Transport
from kvstore.system.env import Environment, Log
from kvstore.system.rate_limited_log import RateLimitedLog
from kvstore.system.shortage import is_io_error
from kvstore.system.timing.countdown import Countdown

# A third failure suggests faulty hardware, and each quarantined copy takes as much space as the store.
REPAIRS_MAX = 2
# How long a peer has to start a snapshot before the next peer is asked. The timeout doubles, because each request makes
# a healthy node read all its data. The minimum is also the interval at which the peers' alarms are renewed.
REQUEST_TIMEOUT_MIN_S = 2.0
REQUEST_TIMEOUT_MAX_S = 32.0
# The time that a sender has to reconnect, which allows six attempts. It is short because no other peer may send until
# then, and a sender that has crashed never resumes.
RECONNECT_TIMEOUT_S = 8.0
# While a serving node waits for a snapshot, it retains up to this much log, to avoid a gap after the snapshot.
RETAINED_LOG_BYTES = 1024**3
# After a persistent I/O error, a node retries its own files at this interval, which leaves time to ask three peers.
REOPEN_INTERVAL_S = 10.0


class SnapshotRequester:
    """Asks the other voters in turn for a snapshot, and keeps the alarm active on all of them."""

    def __init__(self, roster: Roster, transport: Transport, receiver: SnapshotReceiver) -> None:
        self._roster = roster
        self._transport = transport
        self._receiver = receiver
        self._last_target = self._sender = ""
        self.reset_backoff()

    def reset_backoff(self) -> None:
        self._timeout_s, self._deadline = REQUEST_TIMEOUT_MIN_S, -math.inf

    def send(self, now: float, min_index: int, *, wants_snapshot: bool) -> None:
        """Send one round of requests. Call it every `REQUEST_TIMEOUT_MIN_S`."""
        self._receiver.shorten_resume_timeout(RECONNECT_TIMEOUT_S)
        peers = sorted(filter(self._transport.connected, self._roster.voters))
        target = ""
        if wants_snapshot and peers and now >= self._deadline and not self._receiver.is_active:
            target = self._last_target = next((peer for peer in peers if peer > self._last_target), peers[0])
            self._deadline, self._timeout_s = now + self._timeout_s, min(2 * self._timeout_s, REQUEST_TIMEOUT_MAX_S)
        for peer in peers:  # all but the target get an unreachable index, so they only raise an alarm
            request = messages.SnapshotRequest(0, min_index if peer == target else messages.NUMBER_MAX - 1)
            self._transport.send(peer, messages.encode(request))

    def check_offer(self, peer: str, checkpoint: Checkpoint, min_index: int) -> KvError | None:
        """Return why the snapshot cannot replace the damaged state, or None."""
        has_other_sender = self._receiver.is_active and peer != self._sender  # two would keep replacing each other
        if has_other_sender or checkpoint.index < min_index:
            return Refused("the snapshot cannot be used to repair this node", code="snapshot_declined")
        if peer not in self._roster.voters:
            return Refused(f"{peer} is not a known voter, so it cannot send a snapshot", code="not_voter")
        self._sender = peer
        return None


class Repair:
    """Repairs a node that cannot run consensus. `inspect(path)` behaves like `StateMachine.inspect`."""

    def __init__(
        self,
        config: RaftConfig,
        env: Environment,
        data_dir: str,
        inspect: Callable[[str], Checkpoint],
        log: Log,
        damage: str,
        failed_entry: int = 0,
    ) -> None:
        """Prepare the repair. Raises OSError, or `StartupError` if the log is damaged or repair is not possible."""
        self.damage = damage
        files = env.files
        self._env = env
        self._log = log
        self._limited_log = RateLimitedLog(log, env.clock)
        wal = Wal.open(files, f"{data_dir}/wal", node_id="", read_only=True)
        self._first_index = max(1, wal.first_index)
        saved = SavedMembers(files, data_dir).applied
        sources = wal.member_entries, saved.members, (saved.term, saved.index), config.members
        members, members_at = newest_configuration(*sources)
        self._members = members
        self._advice = damage_advice(data_dir)
        if self._first_index == 1:
            self._advice = (
                f"The log contains every entry: stop this node, move {data_dir}/state away, and start it again"
            )
        elif not config.listen_address or (members_at != (0, 0) and len(members.members) == 1):
            self._advice = (
                "Nothing was deleted, but this node has the only copy: restore a backup. Prefer the continuous backup "
                "(`kvstore backup --follow`, which a shop on one machine runs), because it is usually the newest. "
                "The damage may have stalled it, so check where it ends: a restore loses all later writes. "
                f'First preserve the damaged directory with `mv {data_dir} {data_dir}.damaged`. See "Damaged data" in '
                "`kvstore docs operate/operations`"
            )
        elif failed_entry:
            self._advice += (
                f". If no node can apply entry {failed_entry}, `kvstore recover --skip-entry {failed_entry}` on a copy "
                "of the directory keeps all other writes. A skipped expiry recurs, so in that case restore the "
                "continuous backup"
            )
        self._directory = StateDirectory(files, f"{data_dir}/state")
        self.alarm = STATE_DAMAGED
        if config.repairs_divergence and self._directory.diverged_states():
            self.alarm = REPLICAS_DIFFER
            self._advice = "To serve this state although it differs, start the node with --on-divergence alarm"
            log.error("this node was outvoted", alarm=self.alarm, reason=damage, advice=ADVICE[self.alarm])
        if not members.voters - {config.name} or not config.listen_address:
            raise _unrepairable_error(damage, self._advice)
        proofs.check_key(files, f"{data_dir}/KEY", members.credential(config.name, wal.node_id))
        if self._directory.completed_repairs() >= REPAIRS_MAX:
            raise _unrepairable_error(damage, recurrence_advice(self._directory))
        key = proofs.NodeKey.open(files, env.rng, f"{data_dir}/KEY")
        self._roster = roster = Roster(own_identity(config, wal.node_id, key.public), config.members)
        roster.set_members(members, members_at, *committed_configuration(*sources))
        self._transport = Transport(env, roster.own, config.listen_address, self, self, log)
        self._transport.identity_for = lambda peer: key.sign_identity(roster.own, peer)
        self._transport.on_refused = self._on_refused
        self._receiver = SnapshotReceiver(env, inspect, self._directory.for_repair(), log)
        self._receiver.handler = self
        self._transport.accept_streams(Purpose.SNAPSHOT, self._receiver.accept)
        self._requests = SnapshotRequester(roster, self._transport, self._receiver)
        self._request_timer = Countdown(env.scheduler.call_later)
        self._repaired: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def check_not_a_copy(self) -> None:
        """Raise `StartupError` if the original of this node is running. Call it before opening any listener."""
        await check_not_a_copy(self._env, self._roster.own, self._members)

    async def run(self, *, is_confirmed: bool) -> None:
        """Wait until a healthy voter has supplied a replacement state.

        If the damage is an I/O error, return early so that the caller can retry the files. If `is_confirmed` is false,
        notify the peers without requesting a snapshot.

        Raises OSError, `StartupError`, or `CancelledError` after `cancel`.
        """
        self._log.error("repairing the damaged state", reason=self.damage, is_confirmed=is_confirmed)
        timeout_s = math.inf
        if is_io_error(self.damage):
            timeout_s = REOPEN_INTERVAL_S if is_confirmed else 0
        try:
            await self._transport.start()
            self._transport.set_peers(self._roster.addresses(), self._roster.fallback_addresses())
            self._request_timer.start(
                REQUEST_TIMEOUT_MIN_S / 4, self._send_requests, is_confirmed, self._env.clock.monotonic() + timeout_s
            )
            await self._repaired
        finally:
            self._request_timer.stop()
            self._receiver.stop()
            self._transport.stop()
            await self._receiver.finish()

    def cancel(self) -> None:
        self._repaired.cancel()

    def _send_requests(self, is_confirmed: bool, deadline: float) -> None:
        self._request_timer.start(REQUEST_TIMEOUT_MIN_S, self._send_requests, is_confirmed, deadline)
        now = self._env.clock.monotonic()
        self._requests.send(now, self._first_index, wants_snapshot=is_confirmed)
        if now >= deadline and not self._receiver.is_active:
            self._end(None)
        else:
            self._limited_log.warning("waiting for a snapshot from a healthy voter", "repair", if_none=self._advice)

    def _end(self, error: BaseException | None) -> None:
        if self._repaired.done():
            return
        if error:
            self._repaired.set_exception(error)
        else:
            self._repaired.set_result(None)

    # --- called by the receiver ---------------------------------------------------------------------------------------

    def is_snapshot_redundant(self, checkpoint: Checkpoint) -> bool:
        return False

    def snapshot_offered(self, peer: str, checkpoint: Checkpoint) -> KvError | None:
        if self._repaired.done():
            return Refused("this node is no longer being repaired", code="snapshot_declined")
        rejection = self._requests.check_offer(peer, checkpoint, self._first_index)
        return rejection or messages.check_snapshot_position(checkpoint, 0, self._env.clock.wall_ms())

    def snapshot_received(
        self, peer: str, checkpoint: Checkpoint, path: str, finish: Callable[[KvError | None], None]
    ) -> None:
        try:
            quarantine_path = self._directory.replace_damaged(path, self.damage)
        except OSError as error:
            finish(Unavailable(f"could not install the snapshot: {error}", code="storage_failed"))
            self._end(error)
        else:
            self._log.warning(
                "the state is repaired", sender=peer, index=checkpoint.index, damaged_files=quarantine_path
            )
            finish(None)
            self._end(None)

    # --- called by the transport --------------------------------------------------------------------------------------

    def accept(self, identity: Identity) -> tuple[str, str] | None:
        rejection = self.check_peer(identity)
        if rejection is None and self._roster.record(identity):
            self._transport.set_peers(self._roster.addresses(), self._roster.fallback_addresses())
        return rejection

    def check_peer(self, identity: Identity) -> tuple[str, str] | None:
        return self._roster.check_peer(identity)

    def _on_refused(self, peer: str, code: str) -> None:
        if self._roster.is_removed_by(peer, code):
            self._end(StartupError("this node was removed from the cluster", code="removed_from_cluster"))

    def peer_up(self, name: str) -> None:
        self._requests.reset_backoff()

    def peer_down(self, name: str) -> None:
        """Do nothing, because `_send_requests` runs on a timer."""

    peer_drained = peer_down

    def received(self, name: str, body: bytes) -> None:
        """Drop the message: without a state, this node neither votes nor acknowledges entries."""


def recurrence_advice(directory: StateDirectory) -> str:
    """Return instructions for a node that has used up its repairs. Raises OSError."""
    paths = " and ".join(directory.quarantined())
    if directory.has_diverged:
        return (
            f"This node has already been repaired {REPAIRS_MAX} times, which suggests a bug or faulty memory. Move "
            f'{paths} away to allow another repair, and see "When replicas differ" in `kvstore docs operate/operations`'
        )
    return (
        f"The damage recurs after {REPAIRS_MAX} repairs, so the disk or the memory is probably faulty. Replace the "
        f"machine, or delete {paths} to allow another repair"
    )


def _unrepairable_error(damage: str, advice: str) -> StartupError:
    return StartupError(f"the data is damaged. {advice}. Details: {damage}", code="state_damaged")
