from __future__ import annotations

import errno
from collections.abc import Callable

import pytest

from kvstore.protocol.errors import StartupError
from kvstore.raft.log.record_format import FORMAT_VERSION, RecordKind, SegmentHeader, encode_segment_header
from kvstore.raft.log.wal import ENTRY_OVERHEAD_BYTES, Wal
from tests.support.fakes.files import FaultyFiles, Stopped, keep_everything

DIRECTORY = "data/wal"


@pytest.fixture
def files() -> FaultyFiles:
    return FaultyFiles()


def open_wal(
    files: FaultyFiles, segment_bytes: int = 4096, node_id: str = "node-a", log: list[str] | None = None
) -> Wal:
    files.make_dirs("data")
    return Wal.open(
        files, DIRECTORY, node_id=node_id, segment_bytes=segment_bytes, log=None if log is None else log.append
    )


def reopen(files: FaultyFiles, segment_bytes: int = 4096) -> Wal:
    """Reopen the log after a power loss that discards all unsynced data."""
    files.crash()
    return open_wal(files, segment_bytes, node_id="ignored")


def append_entries(wal: Wal, first: int, last: int, term: int = 1, size_bytes: int = 20) -> None:
    for index in range(first, last + 1):
        wal.append(f"{index}/{term}".encode().ljust(size_bytes, b"."), index, term)


def append_and_sync_each(wal: Wal, first: int, last: int, term: int = 1, size_bytes: int = 20) -> None:
    for index in range(first, last + 1):
        append_entries(wal, index, index, term, size_bytes)
        wal.sync()


def segments(files: FaultyFiles) -> list[str]:
    return [name for name in files.list_dir(DIRECTORY) if name.endswith(".wal")]


# --- content ----------------------------------------------------------------------------------------------------------


def test_new_log_is_empty_and_keeps_its_node_id(files: FaultyFiles) -> None:
    wal = open_wal(files)
    assert (wal.first_index, wal.last_index, wal.last_term, wal.durable_index) == (0, 0, 0, 0)
    assert (wal.term, wal.voted_for, wal.entries, wal.size_bytes) == (0, None, [], 0)
    assert wal.position == wal.synced_position == 0
    assert wal.term_at(1) is None
    assert reopen(files).node_id == "node-a"


def test_entries_term_and_vote_survive_power_loss(files: FaultyFiles) -> None:
    wal = open_wal(files)
    wal.set_term(3, "n2")
    append_entries(wal, 1, 5, term=3)
    wal.sync()
    entries = list(wal.entries)
    wal = reopen(files)
    assert wal.entries == entries
    assert (wal.term, wal.voted_for) == (3, "n2")
    assert (wal.first_index, wal.last_index, wal.last_term, wal.durable_index) == (1, 5, 3, 5)
    assert wal.size_bytes == 100
    assert [wal.term_at(index) for index in (0, 1, 5, 6)] == [None, 3, 3, None]
    wal.set_term(4, None)
    wal.sync()
    assert (reopen(files).term, reopen(files).voted_for) == (4, None)


def test_unsynced_entries_survive_kill_but_not_power_loss(files: FaultyFiles) -> None:
    wal = open_wal(files)
    append_entries(wal, 1, 3)
    wal.sync()
    append_entries(wal, 4, 6)
    assert reopen(files).last_index == 3
    wal = open_wal(files)
    append_entries(wal, 4, 6)
    work = wal.start_sync()
    assert work is not None
    files.fail_sync()
    with pytest.raises(OSError, match="Input/output"):
        work()
    files.kill()
    assert open_wal(files).last_index == 6  # the data is in the page cache, and opening syncs it
    assert reopen(files).last_index == 6


def test_append_requires_consecutive_index() -> None:
    wal = open_wal(FaultyFiles())
    append_entries(wal, 7, 8)  # an empty log can start at any index
    with pytest.raises(AssertionError):
        wal.append(b"", 10, 1)
    with pytest.raises(AssertionError):
        wal.append(b"", 8, 1)


def test_entries_list_is_mutated_in_place() -> None:
    wal = open_wal(FaultyFiles())
    entries = wal.entries
    append_entries(wal, 1, 9)
    wal.truncate_from(5)
    wal.drop_before(3, 0)
    wal.reset(20, 2)
    assert wal.entries is entries == [(b"\x01", 20, 2)]


# --- positions and the durable index ----------------------------------------------------------------------------------


def test_sync_advances_durable_index() -> None:
    wal = open_wal(FaultyFiles())
    append_entries(wal, 1, 3)
    assert (wal.durable_index, wal.synced_position) == (0, 0)
    assert wal.position > 0
    wal.sync()
    assert (wal.durable_index, wal.synced_position) == (3, wal.position)


def test_truncation_lowers_durable_index(files: FaultyFiles) -> None:
    wal = open_wal(files)
    append_entries(wal, 1, 9)
    wal.sync()
    wal.truncate_from(6)
    assert (wal.durable_index, wal.last_index) == (5, 5)
    append_entries(wal, 6, 12, term=2)
    assert wal.durable_index == 5
    wal.sync()
    assert wal.durable_index == 12
    entries = list(wal.entries)
    assert reopen(files).entries == entries
    wal.truncate_from(13)  # there is nothing to truncate
    assert wal.position == wal.synced_position


def test_appends_are_accepted_during_sync(files: FaultyFiles) -> None:
    wal = open_wal(files)
    append_entries(wal, 1, 3)
    work = wal.start_sync()
    assert work is not None
    position_at_start = wal.position
    append_entries(wal, 4, 5)
    wal.set_term(2, "n1")
    work()
    assert (wal.durable_index, wal.synced_position) == (0, 0)  # unchanged until finish_sync()
    wal.finish_sync()
    assert (wal.durable_index, wal.synced_position) == (3, position_at_start)
    wal.sync()
    assert (wal.durable_index, wal.synced_position) == (5, wal.position)
    assert reopen(files).last_index == 5


def test_entries_truncated_during_sync_do_not_count_as_durable() -> None:
    wal = open_wal(FaultyFiles())
    append_entries(wal, 1, 9)
    work = wal.start_sync()
    assert work is not None
    wal.truncate_from(5)
    append_entries(wal, 5, 8, term=2)
    work()
    wal.finish_sync()
    assert wal.durable_index == 4  # the disk still holds the old entries 5 to 9
    wal.sync()
    assert wal.durable_index == 8


def test_reset_during_sync_clears_durable_index() -> None:
    wal = open_wal(FaultyFiles())
    append_entries(wal, 1, 9)
    work = wal.start_sync()
    assert work is not None
    wal.reset(40, 3)
    work()
    wal.finish_sync()
    assert wal.durable_index == 0
    wal.sync()
    assert wal.durable_index == 40


def test_sync_costs_one_write_and_one_fsync(files: FaultyFiles) -> None:
    wal = open_wal(files)
    syncs = files.sync_count
    operations = files.operation_count
    append_entries(wal, 1, 50)
    wal.set_term(2, "n3")
    wal.sync()
    assert (files.sync_count - syncs, files.operation_count - operations) == (1, 2)
    wal.sync()
    assert wal.start_sync() is None
    assert files.sync_count - syncs == 1
    wal.set_term(2, "n3")  # nothing changes
    assert wal.start_sync() is None


# --- segments ---------------------------------------------------------------------------------------------------------


def test_segment_rollover_needs_no_extra_sync(files: FaultyFiles) -> None:
    wal = open_wal(files, segment_bytes=600)
    wal.set_term(1, "n1")
    for index in range(1, 41):
        syncs = files.sync_count
        append_entries(wal, index, index)
        wal.sync()
        assert files.sync_count == syncs + 1
    assert len(segments(files)) >= 4
    entries = list(wal.entries)
    position = wal.position
    wal = reopen(files, segment_bytes=600)
    assert (wal.entries, wal.position, wal.voted_for) == (entries, position, "n1")
    append_entries(wal, 41, 60)
    wal.sync()
    assert reopen(files, segment_bytes=600).last_index == 60


def test_oversized_batch_gets_its_own_segment(files: FaultyFiles) -> None:
    wal = open_wal(files, segment_bytes=600)
    append_and_sync_each(wal, 1, 4, size_bytes=2000)
    assert len(segments(files)) == 4
    assert all(files.size(f"{DIRECTORY}/{name}") < 2200 for name in segments(files))
    entries = list(wal.entries)
    assert reopen(files, segment_bytes=600).entries == entries


def test_removing_segments_keeps_term_and_vote(files: FaultyFiles) -> None:
    wal = open_wal(files, segment_bytes=600)
    wal.set_term(7, "n2")
    append_and_sync_each(wal, 1, 40, term=7)
    before = segments(files)
    wal.drop_before(35, 0)
    assert (wal.first_index, wal.last_index, wal.size_bytes) == (35, 40, 6 * 20)
    assert segments(files) == before  # segments are deleted only once the drop is durable
    wal.sync()
    assert len(segments(files)) < len(before)
    wal = reopen(files, segment_bytes=600)
    assert 25 < wal.first_index <= 35
    assert (wal.last_index, wal.term, wal.voted_for) == (40, 7, "n2")
    append_entries(wal, 41, 42, term=7)
    wal.sync()
    assert reopen(files, segment_bytes=600).last_index == 42


def test_segments_are_removed_in_thread_if_available(files: FaultyFiles) -> None:
    files.make_dirs("data")
    thread_jobs: list[Callable[[], None]] = []
    wal = Wal.open(files, DIRECTORY, node_id="n", segment_bytes=300, in_thread=thread_jobs.append)
    append_and_sync_each(wal, 1, 19)
    before = segments(files)
    wal.drop_before(19, 0)
    wal.sync()
    assert segments(files) == before
    [work] = thread_jobs
    work()
    assert len(segments(files)) == 1


def test_drop_before_keeps_entries_from_given_index() -> None:
    for index in range(2, 40):
        files = FaultyFiles()
        wal = open_wal(files, segment_bytes=300)
        append_and_sync_each(wal, 1, 39)
        wal.drop_before(index, 0)
        wal.sync()
        wal = reopen(files, segment_bytes=300)
        assert 1 <= wal.first_index <= index
        assert index - wal.first_index < 10  # each segment has only a few entries


@pytest.fixture
def small_legacy_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.raft.log.wal._LEGACY_SEGMENT_BYTES", 4096)


@pytest.mark.usefixtures("small_legacy_segments")
def test_truncation_is_detected_in_segment_that_previous_release_extended(files: FaultyFiles) -> None:
    append_and_sync_each(open_wal(files, 1024), 1, 3)
    wal = reopen(files, 4096)
    wal._file.allocate(4096)  # as 3.2.0 does after a rollback
    wal._segment_bytes = 4096
    append_and_sync_each(wal, 4, 60)
    assert reopen(files, 1024).last_index == 60
    (name,) = segments(files)
    files.replace(f"{DIRECTORY}/{name}", files.read(f"{DIRECTORY}/{name}")[:2048])
    with pytest.raises(StartupError, match="4096 bytes were allocated"):
        open_wal(files, 1024)


@pytest.mark.usefixtures("small_legacy_segments")
@pytest.mark.parametrize("count", [3, 40, 100])
@pytest.mark.parametrize(("old_bytes", "new_bytes"), [(4096, 1024), (1024, 4096)], ids=["upgrade", "rollback"])
def test_segment_size_may_change(files: FaultyFiles, count: int, old_bytes: int, new_bytes: int) -> None:
    append_and_sync_each(open_wal(files, old_bytes), 1, count)
    append_and_sync_each(reopen(files, new_bytes), count + 1, 200)
    wal = reopen(files, new_bytes)
    assert (wal.first_index, wal.last_index) == (1, 200)
    wal.drop_before(200, 0)
    wal.sync()
    assert {files.open(f"{DIRECTORY}/{name}").size() for name in segments(files)} == {new_bytes}


def test_truncated_segment_is_rejected_even_if_new_segments_are_smaller(files: FaultyFiles) -> None:
    append_and_sync_each(open_wal(files, 4096), 1, 60)
    path = f"{DIRECTORY}/{segments(files)[0]}"
    files.replace(path, files.read(path)[:2048])
    with pytest.raises(StartupError, match="4096 bytes were allocated"):
        open_wal(files, 1024)


def test_drop_before_retains_tail_for_lagging_peers() -> None:
    wal = open_wal(FaultyFiles())
    append_entries(wal, 1, 100, size_bytes=10)
    tail_bytes = 50 * (10 + ENTRY_OVERHEAD_BYTES)
    wal.drop_before(90, tail_bytes)
    assert (wal.first_index, wal.size_bytes) == (51, 500)
    wal.drop_before(90, tail_bytes - 1)
    assert wal.first_index == 51  # dropping another entry would leave too little
    wal.drop_before(60, 0)
    assert wal.first_index == 60
    wal.drop_before(60, 0)
    wal.drop_before(10, 0)
    assert wal.first_index == 60
    wal.drop_before(1000, 0)
    assert (wal.first_index, wal.last_index, wal.size_bytes) == (100, 100, 10)  # the last entry always stays


def test_log_emptied_by_truncation_stays_empty_after_opening(files: FaultyFiles) -> None:
    wal = open_wal(files)
    append_entries(wal, 1, 20)
    wal.drop_before(10, 0)
    wal.truncate_from(4)
    assert (wal.entries, wal.size_bytes, wal.durable_index) == ([], 0, 0)
    wal.sync()
    assert reopen(files).entries == []  # although entries 1 to 9 are still in the segment
    wal = open_wal(files)
    append_entries(wal, 30, 31)
    wal.sync()
    assert reopen(files).first_index == 30


def test_reset_leaves_single_entry(files: FaultyFiles) -> None:
    wal = open_wal(files, segment_bytes=600)
    append_and_sync_each(wal, 1, 29)
    wal.reset(500, 9)
    assert (wal.entries, wal.first_index, wal.last_term, wal.size_bytes) == ([(b"\x01", 500, 9)], 500, 9, 1)
    assert wal.durable_index == 0
    append_entries(wal, 501, 502, term=9)
    wal.sync()
    assert wal.durable_index == 502
    wal.drop_before(500, 0)
    wal.sync()
    assert len(segments(files)) == 1
    entries = list(wal.entries)
    assert reopen(files, segment_bytes=600).entries == entries


def test_reset_to_later_term_records_that_term_without_vote(files: FaultyFiles) -> None:
    wal = open_wal(files)
    wal.set_term(3, "b")
    wal.reset(10, 2)
    assert (wal.term, wal.voted_for) == (3, "b")
    wal.reset(20, 5)
    wal.sync()
    assert (wal.term, wal.voted_for) == (5, None)
    assert reopen(files).term == 5


def test_unfinished_segment_is_deleted(files: FaultyFiles) -> None:
    wal = open_wal(files)
    append_entries(wal, 1, 3)
    wal.sync()
    files.open(f"{DIRECTORY}/next.tmp", create=True).write_at(0, [b"half a segment"])
    files.crash(keep_everything)
    assert open_wal(files).last_index == 3
    assert not files.exists(f"{DIRECTORY}/next.tmp")


def test_open_syncs_directory_entry_of_last_segment(files: FaultyFiles) -> None:
    wal = open_wal(files, segment_bytes=300)
    append_entries(wal, 1, 2)
    wal.sync()
    append_entries(wal, 3, 6)
    # Allow create, allocate, write, sync and rename, but stop before the directory sync.
    files.stop_after = files.operation_count + 5
    with pytest.raises(Stopped):
        wal.sync()
    files.kill()
    wal = open_wal(files, segment_bytes=300)
    assert wal.durable_index == 6
    assert reopen(files, segment_bytes=300).last_index == 6


def test_open_completes_interrupted_segment_removal(files: FaultyFiles) -> None:
    wal = open_wal(files, segment_bytes=600)
    append_and_sync_each(wal, 1, 40)
    before_drop = files.image()
    wal.drop_before(40, 0)
    wal.sync()
    after_drop = files.image()
    # The removed segments reappear. One is damaged, which is harmless because it is obsolete.
    files = FaultyFiles.from_image(before_drop | {sorted(before_drop)[1]: b"junk"} | after_drop)
    assert len(segments(files)) > 2
    assert open_wal(files, segment_bytes=600).last_index == 40
    assert segments(files) == [path.rpartition("/")[2] for path in sorted(after_drop)]


# --- when the disk fails ----------------------------------------------------------------------------------------------


def test_log_must_be_reopened_after_full_disk() -> None:
    files = FaultyFiles(capacity_bytes=3000)
    wal = open_wal(files, segment_bytes=1000)
    acked_index = 0
    with pytest.raises(OSError, match="No space left") as caught:  # noqa: PT012
        for index in range(1, 200):
            append_entries(wal, index, index)
            wal.sync()
            acked_index = wal.durable_index
    assert caught.value.errno == errno.ENOSPC
    assert acked_index > 30
    assert wal.failed is caught.value
    for _ in range(2):
        with pytest.raises(OSError, match="already failed") as retry:
            wal.sync()
        assert retry.value.errno == errno.ENOSPC
    position = wal.position
    append_entries(wal, acked_index + 2, acked_index + 3)  # kept in memory, but never written
    assert wal.position > position
    assert wal.durable_index == acked_index
    wal.close()
    files.crash()
    files.capacity_bytes = None
    wal = open_wal(files, segment_bytes=1000)
    assert wal.last_index == acked_index
    append_entries(wal, acked_index + 1, acked_index + 100)
    wal.sync()
    assert reopen(files, segment_bytes=1000).last_index == acked_index + 100


def test_no_log_is_created_on_full_disk() -> None:
    files = FaultyFiles(capacity_bytes=100)
    with pytest.raises(OSError, match="No space left"):
        open_wal(files)
    files.crash(keep_everything)
    files.capacity_bytes = None
    assert open_wal(files).entries == []


def test_failed_sync_is_not_retried(files: FaultyFiles) -> None:
    wal = open_wal(files)
    append_entries(wal, 1, 3)
    wal.sync()
    files.fail_sync()
    append_entries(wal, 4, 40)
    with pytest.raises(OSError, match="Input/output error"):
        wal.sync()
    syncs = files.sync_count
    with pytest.raises(OSError, match="already failed") as retry:
        wal.start_sync()
    assert retry.value.errno == errno.EIO
    assert files.sync_count == syncs
    assert (wal.durable_index, wal.last_index) == (3, 40)
    wal.close()
    assert reopen(files).last_index >= 3


def test_open_rewrites_last_batch_after_failed_sync(files: FaultyFiles) -> None:
    wal = open_wal(files, segment_bytes=1 << 16)
    append_entries(wal, 1, 3)
    wal.sync()
    files.fail_sync()
    append_entries(wal, 4, 200, size_bytes=100)
    with pytest.raises(OSError, match="Input/output error"):
        wal.sync()
    files.kill()
    wal = open_wal(files, segment_bytes=1 << 16)
    assert wal.last_index == 200  # the page cache still has everything
    assert wal.durable_index == 200
    assert reopen(files, segment_bytes=1 << 16).last_index == 200


def test_threaded_sync_failure_marks_log_as_failed(files: FaultyFiles) -> None:
    wal = open_wal(files)
    append_entries(wal, 1, 3)
    work = wal.start_sync()
    assert work is not None
    files.fail_sync()
    with pytest.raises(OSError, match="Input/output error"):
        work()
    with pytest.raises(AssertionError):
        wal.finish_sync()
    with pytest.raises(OSError, match="already failed"):
        wal.sync()


def test_failed_segment_creation_keeps_synced_entries(files: FaultyFiles) -> None:
    wal = open_wal(files, segment_bytes=600)
    append_entries(wal, 1, 8)
    wal.sync()
    append_entries(wal, 9, 12)
    files.fail_sync()
    with pytest.raises(OSError, match="Input/output error"):
        wal.sync()
    assert len(segments(files)) == 1
    wal.close()
    assert reopen(files, segment_bytes=600).last_index == 8


def test_failed_segment_removal_fails_log_but_keeps_entries(
    files: FaultyFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    wal = open_wal(files, segment_bytes=300)
    append_and_sync_each(wal, 1, 19)
    wal.drop_before(19, 0)
    before = segments(files)

    def fail(path: str) -> None:
        raise OSError(errno.EIO, "Input/output error", path)

    with monkeypatch.context() as patch:
        patch.setattr(files, "remove", fail)
        with pytest.raises(OSError, match="Input/output error"):
            wal.sync()
    assert wal.failed is not None
    wal.close()
    assert segments(files) == before
    assert reopen(files, segment_bytes=300).last_index == 19
    assert len(segments(files)) == 1


# --- errors on open ---------------------------------------------------------------------------------------------------


def test_newer_format_is_rejected_with_its_version() -> None:
    header = encode_segment_header(SegmentHeader("n", 0, 0, 0, None, 0, 0, 0), version=FORMAT_VERSION + 1)
    files = FaultyFiles.from_image({f"{DIRECTORY}/{0:020d}.wal": header + bytes(4096)})
    with pytest.raises(StartupError, match=f"version {FORMAT_VERSION + 1}.*newer kvstore") as caught:
        open_wal(files)
    assert caught.value.code == "data_format_newer"


def test_missing_segment_is_reported_as_damage(files: FaultyFiles) -> None:
    wal = open_wal(files, segment_bytes=600)
    append_and_sync_each(wal, 1, 40)
    wal.close()
    image = files.image()
    for missing in sorted(image)[:-1]:
        remaining = FaultyFiles.from_image({path: data for path, data in image.items() if path != missing})
        with pytest.raises(StartupError) as caught:
            open_wal(remaining, segment_bytes=600)
        assert caught.value.code == "wal_damaged"


@pytest.mark.parametrize(
    ("kind", "index", "reason"),
    [
        (RecordKind.ENTRY, 3, "out of sequence"),
        (RecordKind.ENTRY, 5, "out of sequence"),
        (99, 4, "unknown record kind"),
    ],
)
def test_invalid_record_with_valid_checksum_is_reported_as_damage(
    files: FaultyFiles, kind: RecordKind, index: int, reason: str
) -> None:
    wal = open_wal(files)
    append_entries(wal, 1, 3)
    wal._write(kind, index, 1, b"payload")
    wal.sync()
    with pytest.raises(StartupError, match=reason) as caught:
        reopen(files)
    assert caught.value.code == "wal_damaged"


def test_segment_from_another_log_is_reported_as_damage() -> None:
    images = []
    for node_id in ("node-a", "node-b"):
        files = FaultyFiles()
        wal = open_wal(files, segment_bytes=600, node_id=node_id)
        append_and_sync_each(wal, 1, 20)
        images.append(files.image())
    first = min(images[0])
    with pytest.raises(StartupError, match="is not contiguous") as caught:
        open_wal(FaultyFiles.from_image(images[0] | {first: images[1][first]}), segment_bytes=600)
    assert caught.value.code == "wal_damaged"


def test_unreadable_segment_is_reported_as_damage(files: FaultyFiles, monkeypatch: pytest.MonkeyPatch) -> None:
    open_wal(files).close()

    def fail(path: str) -> bytes:
        raise OSError(errno.EIO, "Input/output error", path)

    monkeypatch.setattr(files, "read", fail)
    with pytest.raises(StartupError, match="cannot be read") as caught:
        open_wal(files)
    assert caught.value.code == "wal_damaged"


# --- closing ----------------------------------------------------------------------------------------------------------


def test_closing_makes_everything_durable(files: FaultyFiles) -> None:
    wal = open_wal(files)
    append_entries(wal, 1, 3)
    wal.close()
    wal.close()
    assert reopen(files).last_index == 3
    append_entries(wal, 4, 4)
    with pytest.raises(AssertionError):
        wal.sync()


def test_unloaded_payloads_are_read_from_disk_and_verified(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.raft.log.wal.MEMORY_BYTES_MAX", 1000)
    files = FaultyFiles()
    wal = Wal.open(files, "/wal", node_id="n", segment_bytes=2048)
    entries = [(bytes([17 if index == 5 else 16, index]) * 100, index, 1) for index in range(1, 60)]
    for entry in entries:
        wal.append(*entry)
        wal.sync()
    wal.close()
    wal = Wal.open(files, "/wal", node_id="n", segment_bytes=2048, applied_index=40)
    assert [index for payload, index, _ in wal.entries if isinstance(payload, bytes)] == [5, *range(40, 60)]
    assert wal.load_payloads(wal.entries) == entries
    assert wal.load_payloads(wal.entries[10:12]) == entries[10:12]
    files.open(f"/wal/{min(files.list_dir('/wal'))}").write_at(200, [b"damage"])
    with pytest.raises(OSError, match="entry 1 fails its checksum"):
        wal.load_payloads(wal.entries)


def test_small_log_grows_to_the_full_size_and_shrinks_again(files: FaultyFiles, monkeypatch) -> None:
    monkeypatch.setattr("kvstore.raft.log.wal.SMALL_SEGMENT_BYTES", 256)

    def sizes() -> list[int]:
        return [files.open(f"{DIRECTORY}/{name}").size() for name in sorted(segments(files))]

    files.make_dirs("data")
    for first in range(1, 200, 2):
        files.crash()
        wal = Wal.open(files, DIRECTORY, node_id="n", segment_bytes=8192, starts_small=True)
        append_and_sync_each(wal, first, first + 1)
    assert (wal.first_index, sizes(), wal.is_slow_to_open) == (1, [256, 1024, 4096, 8192], True)
    wal.shrink(199)
    assert (sizes(), wal.is_slow_to_open) == ([256], False)
    wal = reopen(files)
    assert (wal.first_index, wal.last_index, sizes()) == (199, 200, [256])
