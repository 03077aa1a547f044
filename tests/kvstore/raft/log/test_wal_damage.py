"""After a power loss or damage, the log is truncated or rejected, but never returns incorrect data.

The test log has a few small segments and a final batch of several records, so every byte offset can be tested.
"""

from __future__ import annotations

import contextlib
import random

import pytest

from kvstore.protocol.errors import StartupError
from kvstore.raft.log.record_format import RECORD_HEADER_BYTES, decode_segment_header
from kvstore.raft.log.wal import Wal
from tests.support.fakes.files import FaultyFiles, Stopped, keep_prefix, keep_random

pytestmark = pytest.mark.integration

DIRECTORY = "data/wal"
SEGMENT_BYTES = 500
SYNCED_INDEX = 17  # the last entry that is synced before the final batch
LAST_INDEX = 21

Entries = list[tuple[bytes, int, int]]


def open_wal(files: FaultyFiles, log: list[str] | None = None, segment_bytes: int = SEGMENT_BYTES) -> Wal:
    files.make_dirs("data")
    return Wal.open(
        files, DIRECTORY, node_id="node-a", segment_bytes=segment_bytes, log=None if log is None else log.append
    )


def entry(index: int, term: int, size_bytes: int = 24) -> tuple[bytes, int, int]:
    return (f"entry {index} of {term} ".encode().ljust(size_bytes, b"x"), index, term)


def write_log(files: FaultyFiles, segment_bytes: int = SEGMENT_BYTES) -> Wal:
    """Write and sync the entries 1 to `SYNCED_INDEX` in small batches, with votes and truncations in between."""
    wal = open_wal(files, segment_bytes=segment_bytes)
    for index in range(1, SYNCED_INDEX + 1):
        if index % 5 == 0:
            wal.append(b"to be truncated", index, 1)
            wal.sync()
            wal.truncate_from(index)
            wal.set_term(index, f"n{index}")
        wal.append(*entry(index, 1))
        if index % 2 == 1:
            wal.sync()
    return wal


def add_last_batch(wal: Wal, size_bytes: int = 24) -> None:
    for index in range(SYNCED_INDEX + 1, LAST_INDEX + 1):
        wal.append(*entry(index, 2, size_bytes))


def expected_entries(last: int, size_bytes: int = 24) -> Entries:
    old = [entry(index, 1) for index in range(1, min(last, SYNCED_INDEX) + 1)]
    return old + [entry(index, 2, size_bytes) for index in range(SYNCED_INDEX + 1, last + 1)]


def try_to_open(files: FaultyFiles, log: list[str] | None = None) -> Wal | StartupError:
    try:
        return open_wal(files, log)
    except StartupError as error:
        return error


def overwrite(image: dict[str, bytes], path: str, offset: int, content: bytes) -> FaultyFiles:
    data = image[path]
    return FaultyFiles.from_image(image | {path: data[:offset] + content + data[offset + len(content) :]})


def end_of_records(image: dict[str, bytes], path: str) -> int:
    """Return the end offset of a segment's records. The trailing marker is read only if the next segment is missing."""
    if path == max(image):
        return len(image[path].rstrip(b"\0"))
    header, body_start = decode_segment_header(image[path])
    next_header, _ = decode_segment_header(image[min(other for other in image if other > path)])
    return body_start + next_header.start_position - header.start_position


# --- torn writes ------------------------------------------------------------------------------------------------------


def write_without_sync(wal: Wal, files: FaultyFiles) -> None:
    work = wal.start_sync()
    assert work is not None
    files.stop_after = files.operation_count + 1  # after the write, before the sync
    with pytest.raises(Stopped):
        work()


def unsynced_last_batch(segment_bytes: int) -> FaultyFiles:
    files = FaultyFiles()
    wal = write_log(files, segment_bytes)
    add_last_batch(wal)
    write_without_sync(wal, files)
    return files


def test_torn_batch_is_truncated_to_complete_records() -> None:
    batch_bytes = (LAST_INDEX - SYNCED_INDEX) * (RECORD_HEADER_BYTES + 24)
    truncations: dict[int, int] = {}
    for kept_bytes in range(512 + batch_bytes):
        files = unsynced_last_batch(segment_bytes=2048)
        files.crash(keep_prefix(kept_bytes))
        log: list[str] = []
        wal = open_wal(files, log, segment_bytes=2048)
        assert wal.entries == expected_entries(wal.last_index), kept_bytes
        assert SYNCED_INDEX <= wal.last_index <= LAST_INDEX
        assert wal.durable_index == wal.last_index
        truncations[wal.last_index] = truncations.get(wal.last_index, 0) + len(log)
        for line in log:
            assert "truncated at offset" in line
        # New entries must replace the lost ones, regardless of any leftover bytes.
        last = wal.last_index
        wal.append(b"after the tear", last + 1, 3)
        wal.sync()
        files.crash()
        reopened = open_wal(files, log, segment_bytes=2048)
        assert reopened.entries == [*expected_entries(last), (b"after the tear", last + 1, 3)]
    assert sorted(truncations) == list(range(SYNCED_INDEX, LAST_INDEX + 1))
    # Each record was torn at every byte. Allow for a few zero bytes, where a tear is undetectable.
    assert all(truncations[last] >= RECORD_HEADER_BYTES + 24 - 4 for last in range(SYNCED_INDEX, LAST_INDEX))


def test_first_batch_of_segment_is_atomic() -> None:
    """The segment is renamed into place only after its first batch is synced."""
    for operations in range(8):
        files = FaultyFiles(random.Random(operations))
        wal = write_log(files)
        add_last_batch(wal, size_bytes=200)
        files.stop_after = files.operation_count + operations
        with contextlib.suppress(Stopped):
            wal.sync()
        files.crash(keep_random(files.rng))
        wal = open_wal(files)
        assert wal.entries in (expected_entries(SYNCED_INDEX), expected_entries(LAST_INDEX, 200))


@pytest.mark.parametrize("seed", range(150))
def test_log_recovers_whichever_unsynced_sectors_survive(seed: int) -> None:
    """Valid records after a gap do not indicate damage if they belong to the same batch."""
    files = FaultyFiles(random.Random(seed))
    wal = write_log(files, segment_bytes=1 << 14)
    for index in range(SYNCED_INDEX + 1, LAST_INDEX + 1):
        wal.append(*entry(index, 2, 700))
    write_without_sync(wal, files)
    files.crash(keep_random(files.rng))
    wal = open_wal(files, segment_bytes=1 << 14)
    assert SYNCED_INDEX <= wal.last_index <= LAST_INDEX
    assert wal.entries == expected_entries(wal.last_index, 700)
    last = wal.last_index
    wal.append(*entry(last + 1, 4, 700))
    wal.sync()
    files.crash()
    assert open_wal(files, segment_bytes=1 << 14).entries == [*expected_entries(last, 700), entry(last + 1, 4, 700)]


def test_stale_records_after_torn_tail_never_reappear() -> None:
    """A replacement record may end exactly where a surviving stale record starts.

    If that offset is a multiple of 256 KiB, no zero padding overwrites the stale record.
    """
    files = FaultyFiles()
    wal = open_wal(files, segment_bytes=1 << 21)
    [head] = files.image().values()
    second_bytes = 256 * 1024 - decode_segment_header(head)[1] - 2 * RECORD_HEADER_BYTES - 100_000
    sizes = [100_000, second_bytes, 1000, 1000]
    for index, size_bytes in enumerate(sizes, 1):
        wal.append(*entry(index, 1, size_bytes))
    write_without_sync(wal, files)

    def lose_second_entry(path: str, offset: int, old: bytes, new: bytes) -> bytes:
        return old if 110_000 < offset < 200_000 else new

    files.crash(lose_second_entry)
    log: list[str] = []
    wal = open_wal(files, log, segment_bytes=1 << 21)
    assert wal.entries == [entry(1, 1, 100_000)]
    [line] = log
    assert "bytes of a batch were not synced" in line
    wal.append(*entry(2, 2, second_bytes))
    wal.sync()
    files.crash()
    assert open_wal(files, segment_bytes=1 << 21).entries == [entry(1, 1, 100_000), entry(2, 2, second_bytes)]


# --- flipped bytes ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("flip", [0x01, 0x80, 0xFF])
@pytest.mark.parametrize("segment_bytes", [SEGMENT_BYTES, SEGMENT_BYTES + 180])
def test_flipped_byte_is_rejected_unless_in_last_batch(flip: int, segment_bytes: int) -> None:
    files = FaultyFiles()
    wal = write_log(files, segment_bytes)
    segments_before = len(files.image())
    add_last_batch(wal)
    wal.sync()
    image = files.image()
    assert len(image) >= 3
    newest = max(image)
    last_batch_position = wal.position - (LAST_INDEX - SYNCED_INDEX) * (RECORD_HEADER_BYTES + 24)
    rejected_count = truncated_count = harmless_count = 0
    for path, data in image.items():
        # Zero padding follows the records. It is read only in the last segment.
        used_bytes = end_of_records(image, path) + (8 if path == newest else 0)
        for offset in range(min(used_bytes, len(data))):
            damaged = overwrite(image, path, offset, bytes([data[offset] ^ flip]))
            log: list[str] = []
            result = try_to_open(damaged, log)
            if isinstance(result, StartupError):
                assert result.code == "wal_damaged"
                assert f"{path} is damaged at offset" in result.message
                rejected_count += 1
                continue
            # Only the last batch of the newest segment may be truncated, because no later record proves that it was
            # synced.
            assert path == newest, offset
            assert log, offset
            assert result.position >= last_batch_position
            assert result.entries == expected_entries(result.last_index)
            assert (result.term, result.voted_for) == (15, "n15")
            if result.last_index == LAST_INDEX:
                harmless_count += 1
            else:
                assert result.last_index >= SYNCED_INDEX
                truncated_count += 1
    assert harmless_count == min(8, len(image[newest]) - len(image[newest].rstrip(b"\0")))
    # A segment's first batch is never truncated, because it is synced before the segment is renamed into place.
    last_batch_starts_segment = len(image) > segments_before
    assert last_batch_starts_segment is (segment_bytes == SEGMENT_BYTES)
    assert truncated_count == (
        0 if last_batch_starts_segment else (LAST_INDEX - SYNCED_INDEX) * (RECORD_HEADER_BYTES + 24)
    )
    assert rejected_count > 800


@pytest.mark.slow
@pytest.mark.parametrize("flip", [0x01, 0xFF])
@pytest.mark.parametrize("segment_bytes", [SEGMENT_BYTES, SEGMENT_BYTES + 180])
def test_flipped_byte_is_rejected_after_clean_close(flip: int, segment_bytes: int) -> None:
    files = FaultyFiles()
    wal = write_log(files, segment_bytes)
    add_last_batch(wal)
    wal.close()
    image = files.image()
    for path, data in image.items():
        used_bytes = end_of_records(image, path)
        for offset in range(used_bytes):
            damaged = overwrite(image, path, offset, bytes([data[offset] ^ flip]))
            result = try_to_open(damaged)
            if isinstance(result, StartupError):
                continue
            # The exception is the closing record, which only confirms that everything before it was synced.
            assert path == max(image)
            assert offset >= used_bytes - RECORD_HEADER_BYTES
            assert result.entries == expected_entries(LAST_INDEX)


def test_damage_error_includes_file_offset_and_remedy() -> None:
    files = FaultyFiles()
    write_log(files).close()
    image = files.image()
    path = min(image)
    offset = image[path].index(b"entry 2 of 1")
    with pytest.raises(StartupError) as caught:
        open_wal(overwrite(image, path, offset, b"E"))
    assert caught.value.code == "wal_damaged"
    assert f"{path} is damaged at offset {offset - RECORD_HEADER_BYTES}" in caught.value.message
    assert "kvstore leave" in caught.value.message
    assert "kvstore join" in caught.value.message


def test_zeroed_record_is_rejected_unless_in_last_batch() -> None:
    files = FaultyFiles()
    wal = open_wal(files, segment_bytes=1 << 14)
    for index in range(1, 13):
        wal.append(*entry(index, 1))
        if index % 4 == 0:
            wal.sync()
    image = files.image()
    [path] = image
    for index in range(1, 13):
        offset = image[path].index(f"entry {index} ".encode()) - RECORD_HEADER_BYTES
        damaged = overwrite(image, path, offset, bytes(RECORD_HEADER_BYTES + 24))
        if index <= 8:
            with pytest.raises(StartupError, match=f"offset {offset}:"):
                open_wal(damaged, segment_bytes=1 << 14)
        else:
            assert open_wal(damaged, segment_bytes=1 << 14).last_index == index - 1


def test_truncated_segment_is_rejected() -> None:
    files = FaultyFiles()
    wal = write_log(files)
    add_last_batch(wal)
    wal.sync()
    image = files.image()
    for path in sorted(image)[:-1]:
        for size in range(0, end_of_records(image, path), 7):
            with pytest.raises(StartupError) as caught:
                open_wal(FaultyFiles.from_image(image | {path: image[path][:size]}))
            assert caught.value.code == "wal_damaged"
    newest = max(image)
    for size in range(len(image[newest])):
        with pytest.raises(StartupError, match="wal_damaged"):
            open_wal(FaultyFiles.from_image(image | {newest: image[newest][:size]}))


def test_missing_newest_segment_is_rejected() -> None:
    files = FaultyFiles()
    write_log(files).close()
    image = files.image()
    del image[newest := max(image)]
    with pytest.raises(StartupError, match=f"{newest} is missing"):
        open_wal(FaultyFiles.from_image(image))


def disk_with_damaged_payload(index: int) -> FaultyFiles:
    files = FaultyFiles()
    write_log(files).close()
    image = files.image()
    payload = entry(index, 1)[0]
    return FaultyFiles.from_image({path: data.replace(payload, payload.upper()) for path, data in image.items()})


@pytest.mark.parametrize("index", range(1, SYNCED_INDEX + 1))
def test_damaged_payload_is_tolerated_only_if_already_applied(index: int) -> None:
    files = disk_with_damaged_payload(index)
    with pytest.raises(StartupError, match="wal_damaged"):
        Wal.open(files, DIRECTORY, node_id="", applied_index=index - 1, read_only=True)
    wal = Wal.open(files, DIRECTORY, node_id="", applied_index=index, read_only=True)
    assert f"record {index} " in wal.damage
    assert wal.entries == [(b"\x01", index, 1), *expected_entries(SYNCED_INDEX)[index:]]


@pytest.mark.parametrize("operations", range(16))
def test_crash_during_rewrite_preserves_entries_and_vote(operations: int) -> None:
    files = disk_with_damaged_payload(3)
    wal = Wal.open(files, DIRECTORY, node_id="", segment_bytes=SEGMENT_BYTES, applied_index=3)
    files.stop_after = files.operation_count + operations
    with contextlib.suppress(Stopped):
        wal.rewrite()
    files.crash(keep_random(random.Random(operations)))
    reopened = Wal.open(files, DIRECTORY, node_id="", segment_bytes=SEGMENT_BYTES, applied_index=3)
    assert (reopened.entries[1:], reopened.term, reopened.voted_for) == (expected_entries(SYNCED_INDEX)[3:], 15, "n15")
    assert wal.damage or not reopened.damage


def test_stale_bytes_after_log_end_are_not_read_as_records() -> None:
    """A record is valid only at its original position in its own log, so even a payload containing a log is safe."""
    files = FaultyFiles()
    write_log(files).close()
    image = files.image()
    embedded_log = b"".join(image.values()).rstrip(b"\0")
    files = FaultyFiles()
    wal = open_wal(files, segment_bytes=1 << 16)
    for index in range(1, 5):
        wal.append(embedded_log, index, 1)
        wal.sync()
    path = max(files.image())
    end = len(files.image()[path].rstrip(b"\0"))
    for junk in (embedded_log, image[min(image)], embedded_log[:100]):
        log: list[str] = []
        damaged = overwrite(files.image(), path, end, junk)
        opened = open_wal(damaged, log, segment_bytes=1 << 16)
        assert opened.entries == [(embedded_log, index, 1) for index in range(1, 5)]
        assert len(log) == 1
    # The last batch is torn, and is full of bytes that look like records.
    damaged = overwrite(files.image(), path, end - len(embedded_log) - 10, b"????")
    assert open_wal(damaged, segment_bytes=1 << 16).last_index == 3
