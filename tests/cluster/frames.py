"""Raw frames for `Cluster.request`, which talks to a single node without failover."""

from __future__ import annotations

from msgspec import Raw

from kvstore.protocol import codec, model


def write_frame(value: bytes) -> codec.Write:
    return codec.Write(2, 0, 0, 0, Raw(codec.encode_request(model.Put(b"k", value))))


def read_frame(level: int) -> codec.Read:
    return codec.Read(3, level, 0, Raw(codec.encode_request(model.Range(b"k"))))


def decode_value(response: codec.Answer) -> bytes:
    result = codec.decode_result(response.result)
    assert isinstance(result, model.RangeResult)
    (record,) = result.records
    return record.value
