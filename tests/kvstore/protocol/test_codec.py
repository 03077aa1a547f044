"""Decoding of untrusted input. Any request that one node accepts must decode on every replica."""

from __future__ import annotations

import time

import msgspec
import pytest
from msgspec import Raw

from kvstore.protocol import codec, limits
from kvstore.protocol.errors import Refused
from kvstore.protocol.model import Put, Txn


def put_with_extra_field(depth: int) -> bytes:
    """Return an encoded `Put` with an unknown field of arrays nested `depth` deep."""
    put = msgspec.msgpack.encode([1, b"k", b"v", 0, False])
    return bytes([put[0] + 1]) + put[1:] + b"\x91" * depth + b"\xc0"


@pytest.mark.parametrize("depth", [0, 1, 10, *range(900, 1100, 7)])
def test_unknown_field_is_rejected(depth: int) -> None:
    """If unknown fields were skipped, a deeply nested one could decode on its own but overflow the stack inside a
    batch, leaving an entry that no replica can apply."""
    with pytest.raises(Refused) as caught:
        codec.decode_mutation(put_with_extra_field(depth))
    assert caught.value.code == "invalid_request"


def nested_txn(depth: int) -> bytes:
    body = msgspec.msgpack.encode([5, [], [], []])
    for _ in range(depth - 1):
        body = bytes([0x94, 5, 0x90, 0x91]) + body + b"\x90"
    return body


@pytest.mark.parametrize("depth", [1, 8, 9, 100, *range(900, 1100, 11), 5000])
def test_accepted_request_also_decodes_in_batch(depth: int) -> None:
    encoded = nested_txn(depth)
    try:
        request = codec.decode_mutation(encoded)
        limits.check_mutation(request, len(encoded))
    except Refused:
        assert depth > 8
        return
    batch = codec.decode_batch(codec.encode_batch(1, [codec.RawBatchItem(0, 0, 0, Raw(encoded))], 6))
    assert isinstance(batch.items[0].request, Txn)


@pytest.mark.parametrize("junk", [b"", b"\xc1", b"\x91\x01", b"\x95\x01\xa1k\xa1v\x00\xc2", b"\x91\x63", bytes(64)])
def test_malformed_input_is_rejected(junk: bytes) -> None:
    for decode in (codec.decode_mutation, codec.decode_read, codec.decode_client_frame, codec.decode_result):
        with pytest.raises(Refused):
            decode(junk)  # type: ignore[operator]


def test_frames_are_reassembled_from_any_chunk_size() -> None:
    frames = [codec.encode_frame(codec.Write(number, 1, 1, 1, Raw(codec.encode_request(Put(b"k", b"v" * number)))))
              for number in range(1, 20)]  # fmt: skip
    stream = b"".join(frames)
    for size in (1, 3, 7, 50, len(stream)):
        reader = codec.FrameReader()
        bodies = [
            body for offset in range(0, len(stream), size) for body in reader.feed(stream[offset : offset + size])
        ]
        assert bodies == [frame[4:] for frame in frames]


def test_large_frame_fed_byte_by_byte_takes_linear_time() -> None:
    """An unauthenticated client could otherwise exhaust the CPU."""
    reader = codec.FrameReader()
    body = b"x" * codec.FRAME_BYTES_MAX
    started_at = time.process_time()
    assert list(reader.feed(len(body).to_bytes(4, "big") + body[:-10_000])) == []
    bodies = [frame for _ in range(10_000) for frame in reader.feed(b"x")]
    assert time.process_time() - started_at < 1.0  # about 10 ms, or 4 s if each byte copies the buffer
    assert bodies == [body]


def test_oversized_frame_is_rejected_from_its_header() -> None:
    reader = codec.FrameReader()
    with pytest.raises(Refused) as caught:
        list(reader.feed((codec.FRAME_BYTES_MAX + 1).to_bytes(4, "big")))
    assert caught.value.code == "frame_too_large"
