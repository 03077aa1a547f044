from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import Mock

import pytest

from kvstore.protocol.errors import Refused, Unavailable
from kvstore.raft.model.fsm import Checkpoint
from kvstore.raft.snapshot import messages as wire
from kvstore.raft.snapshot.messages import CHUNK_BYTES
from kvstore.raft.snapshot.receiver import SYNC_INTERVAL_BYTES, SnapshotReceiver
from kvstore.raft.snapshot.state_directory import StateDirectory
from kvstore.raft.wire.transport import Purpose
from tests.kvstore.raft.snapshot.world import MIB, Node, World
from tests.support.fakes.files import FaultyFile

pytestmark = pytest.mark.integration

SIZE_BYTES = 3 * MIB


@pytest.fixture
def world() -> Iterator[World]:
    world = World("n1", "n2")
    yield world
    world.stop()


@pytest.fixture
def pair(world: World) -> tuple[Node, Node]:
    return world.nodes["n1"], world.nodes["n2"]


class WireTap:
    """Counts the bytes sent from n1 to n2, and optionally breaks the connection or corrupts a byte."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.sent_bytes = 0
        self.break_every_bytes = 0
        self.break_count = 0
        self.flip_offset = -1
        world.network.corrupt = self.intercept

    def intercept(self, source: str, destination: str, data: bytes) -> bytes:
        if (source, destination) != ("n1", "n2"):
            return data
        before, self.sent_bytes = self.sent_bytes, self.sent_bytes + len(data)
        if self.break_every_bytes and self.sent_bytes // self.break_every_bytes > before // self.break_every_bytes:
            self.break_count += 1
            self.world.network.break_streams("n1", "n2")
        if before <= self.flip_offset < self.sent_bytes:
            changed = bytearray(data)
            changed[self.flip_offset - before] ^= 0x10
            return bytes(changed)
        return data


def assert_installed(sender: Node, receiver: Node) -> None:
    assert receiver.machine.state == sender.machine.state
    assert receiver.machine.applied_index == 100
    assert receiver.directory.current() != "data/state/state-0"
    assert receiver.state_names() == ["CURRENT", receiver.directory.current().rpartition("/")[2]]
    assert sender.state_names() == ["CURRENT", "state-0"]


def assert_nothing_changed(receiver: Node) -> None:
    assert receiver.machine.state == {"old": b"old"}
    assert receiver.directory.current() == "data/state/state-0"
    assert receiver.state_names() == ["CURRENT", "state-0"]


def test_snapshot_is_installed_durably(world: World, pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    sender.send("n2")
    assert "n2" in sender.snapshots._recipients
    assert world.run_until_sent("n2") is None
    checkpoint = Checkpoint(100, 1, b"members")
    assert sender.results["n2"][1] == checkpoint
    assert receiver.offers == receiver.received_snapshots == [("n1", checkpoint)]
    assert_installed(sender, receiver)
    receiver.files.crash()  # everything was synced before the pointer was switched
    receiver.machine.state = {}
    reopened = StateDirectory(receiver.files, "data/state")
    reopened.sweep()
    receiver.machine.restore(reopened.current())
    assert_installed(sender, receiver)


def test_snapshot_excludes_writes_after_checkpoint(world: World, pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    state = dict(sender.machine.state)
    world.network.break_streams("n1", "n2")
    sender.send("n2")
    sender.machine.state["later"] = b"applied after the checkpoint"
    assert world.run_until_sent("n2") is None
    assert receiver.machine.state == state


def test_snapshot_transfer_does_not_delay_messages() -> None:
    world = World("n1", "n2", bytes_per_s=MIB)
    sender = world.nodes["n1"]
    receiver = world.nodes["n2"]
    sender.send("n2")
    send_times: list[float] = []
    while "n2" not in sender.results:
        send_times.append(world.time.now_s)
        assert sender.transport.send("n2", b"heartbeat")
        world.time.advance(0.1)
    assert len(send_times) > 15
    arrival_times = [time_s for time_s, _ in receiver.bodies]
    assert len(arrival_times) == len(send_times)
    assert max(arrived_at - sent_at for arrived_at, sent_at in zip(arrival_times, send_times, strict=True)) < 0.01
    world.stop()


def test_snapshot_progress_is_reported() -> None:
    world = World("n1", "n2", bytes_per_s=MIB)
    sender = world.nodes["n1"]
    receiver = world.nodes["n2"]
    assert receiver.snapshots.receiving_bytes == (0, 0)
    sender.send("n2")
    samples = []
    while "n2" not in sender.results:
        samples.append(receiver.snapshots.receiving_bytes)
        world.time.advance(0.1)
    received_sizes = [done for done, size in samples if size]
    size = max(size for _, size in samples)
    assert received_sizes == sorted(received_sizes)
    assert len(set(received_sizes)) >= 3, "progress should advance chunk by chunk"
    assert size >= max(received_sizes) > size / 2
    assert receiver.snapshots.receiving_bytes == (0, 0)


def test_rate_limit_is_shared_by_concurrent_snapshots() -> None:
    world = World("n1", "n2", "n3", bytes_per_s=MIB)
    sender = world.nodes["n1"]
    started_at = world.time.now_s
    sender.send("n2")
    sender.send("n3")
    assert world.run_until_sent("n2") is None
    assert world.run_until_sent("n3") is None
    assert 4.5 <= world.time.now_s - started_at <= 7.0
    assert sender.machine.checkpoint_count == 1, "concurrent transfers should share one checkpoint"
    for name in ("n2", "n3"):
        assert_installed(sender, world.nodes[name])
    world.stop()


def test_later_transfer_uses_newer_checkpoint() -> None:
    world = World("n1", "n2", "n3", bytes_per_s=MIB)
    sender = world.nodes["n1"]
    sender.send("n2")
    world.time.advance(0.5)
    sender.machine.applied_index = 101
    sender.send("n3")
    assert world.run_until_sent("n2") is None
    assert world.run_until_sent("n3") is None
    assert [world.nodes[name].machine.applied_index for name in ("n2", "n3")] == [100, 101]
    assert sender.state_names() == ["CURRENT", "state-0"]
    world.stop()


def test_transfer_resumes_after_lost_connection(world: World, pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    tap = WireTap(world)
    tap.break_every_bytes = SIZE_BYTES // 4
    sender.send("n2")
    assert world.run_until_sent("n2") is None
    assert tap.break_count >= 3
    assert tap.sent_bytes < 1.9 * SIZE_BYTES, "received data should not be resent"
    assert len({path for path in receiver.state_names() if path.startswith("state")}) == 1
    assert_installed(sender, receiver)


@pytest.mark.parametrize("seed", range(12))
def test_chunk_corrupted_in_transit_is_resent(world: World, pair: tuple[Node, Node], seed: int) -> None:
    sender, receiver = pair
    tap = WireTap(world)
    tap.flip_offset = random.Random(seed).randrange(SIZE_BYTES)
    sender.send("n2")
    assert world.run_until_sent("n2") is None
    assert tap.sent_bytes > tap.flip_offset
    assert_installed(sender, receiver)


def test_file_corrupted_on_receiver_disk_is_resent(world: World, pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    tap = WireTap(world)
    flips_left = 2
    open_file = receiver.files.open

    def faulty_open(path: str, create: bool = False) -> object:
        """Open a file, corrupting one byte in each of the first two reads of 000002.sst."""
        nonlocal flips_left
        file = open_file(path, create)
        if path.endswith("000002.sst") and "state-" in path and not create and flips_left:
            read_at = file.read_at

            def read_damaged(offset: int, size_bytes: int) -> bytes:
                nonlocal flips_left
                flips_left -= 1
                data = bytearray(read_at(offset, size_bytes))
                data[len(data) // 2] ^= 1
                return bytes(data)

            wrapped = type("Damaged", (), {})()
            for name in ("write_at", "sync", "truncate", "allocate", "size", "close"):
                setattr(wrapped, name, getattr(file, name))
            wrapped.read_at = read_damaged
            return wrapped
        return file

    receiver.files.open = faulty_open  # type: ignore[method-assign,assignment]
    sender.send("n2")
    assert world.run_until_sent("n2") is None
    assert flips_left == 0
    assert SIZE_BYTES * 1.2 < tap.sent_bytes < SIZE_BYTES * 2, "only the damaged file should be resent"
    assert_installed(sender, receiver)


def test_transfer_fails_if_checkpoint_is_damaged_at_sender(world: World, pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    sender.send("n2")
    # Corrupt a byte after the checksums have been computed, but before the file is sent.
    (checkpoint,) = [name for name in sender.state_names() if name.startswith("checkpoint")]
    file = sender.files.open(f"data/state/{checkpoint}/000002.sst")
    file.write_at(1000, [bytes([file.read_at(1000, 1)[0] ^ 1])])
    error = world.run_until_sent("n2")
    assert error is not None
    assert error.code == "internal"
    assert "damaged" in error.message
    world.time.advance(120)
    assert_nothing_changed(receiver)
    assert sender.state_names() == ["CURRENT", "state-0"]


def test_transfer_fails_early_if_receiver_disk_is_full(world: World, pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    receiver.files.capacity_bytes = SIZE_BYTES // 2
    tap = WireTap(world)
    sender.send("n2")
    error = world.run_until_sent("n2")
    assert isinstance(error, Unavailable)
    assert error.code == "storage_failed"
    assert "No space left" in error.message
    assert tap.sent_bytes < 10_000, "the offer should be rejected before any data is sent"
    assert_nothing_changed(receiver)
    receiver.files.capacity_bytes = None
    sender.send("n2")
    assert world.run_until_sent("n2") is None
    assert_installed(sender, receiver)


def test_transfer_fails_if_receiver_sync_fails(world: World, pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    receiver.files.fail_sync()
    sender.send("n2")
    error = world.run_until_sent("n2")
    assert error is not None
    assert error.code == "storage_failed"
    assert_nothing_changed(receiver)


def test_transfer_fails_if_final_sync_fails(world: World, pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    sender.machine.state = {"small": b"not synced until it is verified"}
    sender.send("n2")
    world.time.run_until(lambda: receiver.snapshots.receiver.progress[0] > 0)
    receiver.files.fail_sync()
    error = world.run_until_sent("n2")
    assert error is not None
    assert error.code == "storage_failed"
    assert_nothing_changed(receiver)


def test_transfer_fails_if_checkpoint_is_truncated_at_sender(world: World, pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    sender.send("n2")
    (checkpoint,) = [name for name in sender.state_names() if name.startswith("checkpoint")]
    sender.files.open(f"data/state/{checkpoint}/000002.sst").truncate(1000)
    error = world.run_until_sent("n2")
    assert error is not None
    assert "has been truncated" in error.message
    world.time.advance(120)
    assert_nothing_changed(receiver)


def test_transfer_fails_if_sender_disk_is_full(world: World, pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    sender.files.capacity_bytes = 1000
    sender.send("n2")
    error = world.run_until_sent("n2")
    assert isinstance(error, Unavailable)
    assert error.code == "storage_failed"
    assert sender.state_names() == ["CURRENT", "state-0"]
    assert not receiver.offers


def test_rejected_offer_fails_transfer(world: World, pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    receiver.offer_error = Refused("this node leads", code="invalid_request")
    sender.send("n2")
    error = world.run_until_sent("n2")
    assert error is not None
    assert (error.code, error.message) == ("invalid_request", "this node leads")
    assert receiver.state_names() == ["CURRENT", "state-0"]


def test_redundant_snapshot_counts_as_installed(world: World, pair: tuple[Node, Node]) -> None:
    """This happens if a node crashed during an install. A rejection would make the sender back off for a long time."""
    sender, receiver = pair
    receiver.offer_error = Refused("not now", code="invalid_request")
    receiver.machine.applied_index = sender.machine.applied_index
    sender.send("n2")
    assert world.run_until_sent("n2") is None
    assert_nothing_changed(receiver)


def test_rejected_install_fails_transfer(world: World, pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    receiver.install_error = Unavailable("not now", code="unavailable")
    sender.send("n2")
    error = world.run_until_sent("n2")
    assert error is not None
    assert error.code == "unavailable"
    assert_nothing_changed(receiver)


def test_install_on_busy_node_is_retried_without_resending_data(world: World, pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    tap = WireTap(world)
    receiver.install_error = Unavailable("flushing", code="unavailable")
    sender.send("n2")
    world.time.run_until(lambda: len(receiver.received_snapshots) == 5)
    receiver.install_error = None
    assert world.run_until_sent("n2") is None
    assert tap.sent_bytes < SIZE_BYTES * 1.1
    assert_installed(sender, receiver)


@pytest.mark.parametrize("fault", ["raises", "differs"])
def test_snapshot_that_differs_from_its_offer_is_rejected(world: World, pair: tuple[Node, Node], fault: str) -> None:
    sender, receiver = pair
    if fault == "raises":
        receiver.machine.inspect_error = ValueError("no such state")
    else:
        checkpoint = sender.machine.checkpoint

        def checkpoint_with_wrong_index(path: str) -> Checkpoint:
            checkpoint(path)
            return Checkpoint(101, 1, b"members")

        sender.machine.checkpoint = checkpoint_with_wrong_index  # type: ignore[method-assign]
    sender.send("n2")
    error = world.run_until_sent("n2")
    assert error is not None
    assert error.code == "state_damaged"
    assert not receiver.received_snapshots
    assert_nothing_changed(receiver)


def test_transfer_to_stopped_peer_times_out(world: World, pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    receiver.transport.stop()
    started_at = world.time.now_s
    sender.send("n2")
    error = world.run_until_sent("n2", within_s=60)
    assert isinstance(error, Unavailable)
    assert 8 < world.time.now_s - started_at < 30
    assert sender.state_names() == ["CURRENT", "state-0"]


def test_abandoned_partial_snapshot_is_removed(world: World, pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    tap = WireTap(world)
    sender.send("n2")
    world.time.run_until(lambda: tap.sent_bytes > SIZE_BYTES // 2)
    world.network.cut("n1", "n2")
    error = world.run_until_sent("n2", within_s=120)
    assert error is not None
    assert len(receiver.state_names()) == 3
    world.time.advance(70)
    assert_nothing_changed(receiver)


def test_shorter_resume_timeout_applies_to_a_disconnected_sender(world: World, pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    tap = WireTap(world)
    sender.send("n2")
    world.time.run_until(lambda: tap.sent_bytes > SIZE_BYTES // 2)
    world.network.cut("n1", "n2")
    world.run_until_sent("n2", within_s=120)
    for _ in range(2):  # repeating the call must not restart the timeout
        assert receiver.snapshots.receiver.is_active
        receiver.snapshots.receiver.shorten_resume_timeout(3.0)
        world.time.advance(2.0)
    assert_nothing_changed(receiver)


def test_newer_snapshot_replaces_partial_one() -> None:
    world = World("n1", "n2", "n3", bytes_per_s=MIB)
    first, receiver, second = (world.nodes[name] for name in ("n1", "n2", "n3"))
    second.machine.state = {"newer": b"newer"}
    second.machine.applied_index = 200
    first.send("n2")
    world.time.advance(1)
    second.send("n2")
    world.time.run_until(lambda: "n2" in second.results)
    assert second.results["n2"][0] is None
    assert receiver.machine.state == {"newer": b"newer"}
    assert world.run_until_sent("n2") is None  # succeeds, because the receiver already has a newer state
    assert receiver.machine.state == {"newer": b"newer"}
    assert len(receiver.state_names()) == 2
    world.stop()


def test_another_snapshot_waits_while_one_is_being_installed() -> None:
    world = World("n1", "n2", "n3")
    first, receiver, second = (world.nodes[name] for name in ("n1", "n2", "n3"))
    second.machine.state = {"newer": b"newer"}
    second.machine.applied_index = 200
    receiver.deferred_installs = []
    first.send("n2")
    world.time.run_until(lambda: receiver.deferred_installs)
    second.send("n2")
    world.time.advance(1)
    assert not second.results
    install = receiver.deferred_installs[0]
    receiver.deferred_installs = None
    install()
    assert world.run_until_sent("n2") is None
    world.time.run_until(lambda: "n2" in second.results)
    assert receiver.machine.state == {"newer": b"newer"}
    assert len(receiver.state_names()) == 2
    world.stop()


def test_install_is_not_repeated_if_response_is_lost(world: World, pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    receiver.deferred_installs = []
    sender.send("n2")
    world.time.run_until(lambda: receiver.deferred_installs)
    world.network.break_streams("n1", "n2")
    world.time.advance(0.001)
    receiver.deferred_installs[0]()
    assert world.run_until_sent("n2") is None
    assert len(receiver.received_snapshots) == 1
    assert_installed(sender, receiver)


@pytest.mark.parametrize("after_s", [0.0, 0.0001, 0.001, 0.002, 0.003, 0.004, 0.005, 0.01, 0.02])
def test_transfer_can_be_cancelled_at_any_point(after_s: float) -> None:
    world = World("n1", "n2", bytes_per_s=200 * MIB)
    world.time.thread_s = 0.0007
    sender = world.nodes["n1"]
    receiver = world.nodes["n2"]
    sender.send("n2")
    world.time.advance(after_s)
    was_sending = "n2" in sender.snapshots._recipients
    sender.snapshots.cancel_all()
    assert "n2" not in sender.snapshots._recipients
    world.time.advance(0.1)
    error, _ = sender.results["n2"]
    assert (error is not None and error.code == "closed") is was_sending
    assert sender.state_names() == ["CURRENT", "state-0"]
    sender.send("n2")  # a new transfer can start immediately
    assert world.run_until_sent("n2") is None
    world.time.advance(70)
    assert_installed(sender, receiver)
    world.stop()


def test_no_callbacks_run_after_stop(world: World, pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    tap = WireTap(world)
    sender.send("n2")
    world.time.run_until(lambda: tap.sent_bytes > SIZE_BYTES // 2)
    sender.snapshots.stop()
    receiver.snapshots.stop()
    world.time.advance(120)
    assert not sender.results
    assert not receiver.received_snapshots
    receiver.directory.sweep()
    assert_nothing_changed(receiver)


def test_buffered_data_is_bounded_if_receiver_disk_is_slow(world: World, pair: tuple[Node, Node]) -> None:
    sender, receiver = pair
    sender.machine.state["large"] = random.Random(3).randbytes(24 * MIB)
    world.time.thread_s = 0.0
    peak_bytes = 0
    run_in_thread = world.time.run_in_thread

    def run_with_slow_writes(work: Callable[[], object], done: Callable[..., None]) -> None:
        world.time.thread_s = 0.5 if "_write" in repr(work) else 0.0
        run_in_thread(work, done)

    world.time.run_in_thread = run_with_slow_writes  # type: ignore[method-assign]
    sender.send("n2")
    while "n2" not in sender.results:
        world.time.advance(0.01)
        buffered_bytes = sum(stream.get_write_buffer_size() + stream._inbox_bytes for stream in world.network.streams)
        partial = receiver.snapshots.receiver._transfer
        peak_bytes = max(peak_bytes, buffered_bytes + (partial.waiting_bytes if partial else 0))
    assert sender.results["n2"][0] is None
    assert peak_bytes < 16 * MIB


@pytest.mark.parametrize("file_bytes", [3 * SYNC_INTERVAL_BYTES, SYNC_INTERVAL_BYTES // 5])
def test_received_data_is_synced_as_it_arrives(
    world: World, pair: tuple[Node, Node], monkeypatch: pytest.MonkeyPatch, file_bytes: int
) -> None:
    sender, receiver = pair
    rng = random.Random(3)
    for number in range(3 * SYNC_INTERVAL_BYTES // file_bytes):
        sender.machine.state[f"{number:06}.sst"] = rng.randbytes(file_bytes)
    unsynced: dict[str, int] = {}
    peak_bytes = 0
    write_at = FaultyFile.write_at
    sync = FaultyFile.sync
    verify = SnapshotReceiver._verify
    is_verifying = False

    def tracking_write(file: FaultyFile, offset: int, buffers: list[bytes]) -> None:
        nonlocal peak_bytes
        write_at(file, offset, buffers)
        if file.path.endswith(".sst") and file._files is receiver.files:
            unsynced[file.path] = unsynced.get(file.path, 0) + sum(map(len, buffers))
            peak_bytes = max(peak_bytes, sum(unsynced.values()))

    def tracking_sync(file: FaultyFile) -> None:
        sync(file)
        if not is_verifying:
            unsynced.pop(file.path, None)

    def tracking_verify(instance: SnapshotReceiver, partial: Any) -> list[int]:
        nonlocal is_verifying
        is_verifying = True
        return verify(instance, partial)

    monkeypatch.setattr(FaultyFile, "write_at", tracking_write)
    monkeypatch.setattr(FaultyFile, "sync", tracking_sync)
    monkeypatch.setattr(SnapshotReceiver, "_verify", tracking_verify)
    sender.send("n2")
    assert world.run_until_sent("n2") is None
    assert_installed(sender, receiver)
    assert SYNC_INTERVAL_BYTES <= peak_bytes < SYNC_INTERVAL_BYTES + CHUNK_BYTES


def test_wire_round_trip() -> None:
    offer = wire.Offer("id", 5, 2, b"m", (wire.FileInfo("a", 3, 7),))
    for message in (offer, wire.Want((1, 2)), wire.End(), wire.Done(), wire.Done("code", "message")):
        assert wire.decode(wire.encode(message)) == message
    chunk = wire.decode(wire.encode_chunk(3, 2**40, b"data"))
    assert isinstance(chunk, wire.Chunk)
    assert (chunk.file, chunk.offset, chunk.data) == (3, 2**40, b"data")
    assert wire.is_intact(chunk)
    assert not wire.is_intact(chunk._replace(data=b"dbta"))


@pytest.mark.parametrize("name", ["", ".", "..", "a/b", "../x", "/etc/x", "a\0b", "x" * 256, "é" * 128])
def test_file_name_with_path_is_rejected(name: str) -> None:
    body = wire.encode(wire.Offer("id", 5, 2, b"m", (wire.FileInfo(name, 3, 7),)))
    with pytest.raises(Refused):
        wire.decode(body)


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\0",
        b"\0" * wire.CHUNK_HEADER_BYTES,
        b"\xc1",
        b"\x91\x09",
        b"\x92\x02\x91\xff",
        wire.encode(wire.Offer("", 5, 2, b"m", (wire.FileInfo("a", 3, 7),))),
        wire.encode(wire.Offer("id", 5, 2, b"m", ())),
        wire.encode(wire.Offer("id", 5, 2, b"m", (wire.FileInfo("a", 3, 7),) * 2)),
        wire.encode(wire.Offer("id", -5, 2, b"m", (wire.FileInfo("a", 3, 7),))),
    ],
)
def test_malformed_snapshot_message_is_rejected(body: bytes) -> None:
    with pytest.raises(Refused):
        wire.decode(body)


OFFER = wire.encode(wire.Offer("id", 50, 2, b"m", (wire.FileInfo("a", 10, 7),)))


@pytest.mark.parametrize(
    ("bursts", "reason"),
    [
        ([[b"\xc1junk"]], "invalid snapshot message"),
        ([[wire.encode(wire.Want((0,)))]], "unexpected Want"),
        ([[OFFER, wire.encode_chunk(0, 0, b"x")]], "unexpected Chunk"),
        ([[OFFER, wire.encode(wire.End())]], "unexpected End"),
        ([[OFFER], [OFFER]], "unexpected Offer"),
        ([[OFFER], [wire.encode(wire.Done())]], "unexpected Done"),
        ([[OFFER], [wire.encode_chunk(0, 5, b"x")]], "not requested"),
        ([[OFFER], [wire.encode_chunk(0, 0, b"x" * 11)]], "not requested"),
        ([[OFFER], [wire.encode_chunk(1, 0, b"x")]], "not requested"),
    ],
)
def test_invalid_message_sequences_leave_receiver_unchanged(
    world: World, pair: tuple[Node, Node], bursts: list[list[bytes]], reason: str
) -> None:
    """The receiver has time to respond between bursts, but not within one."""
    sender, receiver = pair
    handler = Mock()
    sender.transport.open_stream("n2", Purpose.SNAPSHOT, handler)
    world.time.run_until(lambda: handler.opened.called)
    (stream,) = handler.opened.call_args.args
    for burst in bursts:
        for body in burst:
            stream.send(body)
        stream.flush()
        world.time.advance(1)
    (error,) = handler.closed.call_args.args
    assert reason in error.message
    world.time.advance(70)
    assert not receiver.received_snapshots
    assert_nothing_changed(receiver)
    sender.send("n2")
    assert world.run_until_sent("n2") is None
    assert_installed(sender, receiver)
