from __future__ import annotations

import socket
from base64 import b64encode, urlsafe_b64encode
from pathlib import Path

import pytest

from tests.campaigns.drill.buyers import Order, Waits, longest_waits
from tests.campaigns.drill.capture import is_tls, reassemble_streams
from tests.campaigns.drill.leaks import Leak, LeakScanner

pytestmark = pytest.mark.slow

HOST_A = "10.77.0.1"
HOST_B = "10.77.0.2"


def frame(sender: str, receiver: str, payload: bytes, protocol: int = socket.IPPROTO_TCP) -> bytes:
    """Return a padded Ethernet frame carrying `payload` from port 1 to port 2."""
    content = b"\0\1\0\2" + (bytes(8) + b"\x50" + bytes(7) if protocol == socket.IPPROTO_TCP else bytes(4)) + payload
    addresses = socket.inet_aton(sender) + socket.inet_aton(receiver)
    length = (20 + len(content)).to_bytes(2, "big")
    return (
        bytes(12) + b"\x08\0\x45\0" + length + bytes(5) + bytes([protocol]) + bytes(2) + addresses + content + bytes(9)
    )


def test_stream_is_reassembled_from_frames() -> None:
    frames = [
        frame(HOST_A, HOST_B, b"\x16\x03 a sec"),
        frame(HOST_B, HOST_A, b"GET /"),
        bytes(12) + b"\x86\xdd" + bytes(60),  # IPv6
        frame(HOST_A, HOST_B, b"ret"),
        frame(HOST_A, HOST_B, b"hello", socket.IPPROTO_UDP),
    ]
    streams = reassemble_streams(frames)
    assert streams == {
        f"tcp {HOST_A}:1 {HOST_B}:2": b"\x16\x03 a secret",
        f"tcp {HOST_B}:1 {HOST_A}:2": b"GET /",
        f"udp {HOST_A}:1 {HOST_B}:2": b"hello",
    }
    assert [is_tls(stream) for stream in streams.values()] == [True, False, False]


@pytest.mark.parametrize("prefix", [b"", b"x", b"xy", b"xyz"])
def test_trace_is_found_in_every_encoding(tmp_path: Path, prefix: bytes) -> None:
    scanner = LeakScanner()
    scanner.add("name", "Ada Müller")
    name = "Ada Müller".encode()
    forms = (prefix + name, b"ADA M\xc3\xbcLLER", b"?name=Ada%20M%C3%BCller", b64encode(prefix + name + b"!"))
    for number, form in enumerate((*forms, urlsafe_b64encode(prefix + name))):
        (tmp_path / str(number)).write_bytes(b"\0 known \xff" + form + b"\n")
    (tmp_path / "other").write_bytes(b"Ada Mueller")
    assert scanner.search([tmp_path], "known") == [Leak("name", tmp_path / str(number)) for number in range(5)]


def test_search_fails_if_control_string_is_missing(tmp_path: Path) -> None:
    (tmp_path / "empty").touch()
    with pytest.raises(AssertionError, match="the search proves nothing"):
        LeakScanner().search([tmp_path], "known")


def test_wait_that_overlaps_period_counts_in_full() -> None:
    orders = [Order(0.0, 1.0), Order(1.0, 2.0), Order(1.5, 9.0), Order(9.0, 9.5), Order(9.5, 19.5)]
    assert longest_waits(orders, 3.0, 4.0) == Waits(7.0, 7.5)
    assert longest_waits(orders, 9.1, 9.2) == Waits(0.5, 0.5)
    assert longest_waits(orders, 9.1, 30.0) == Waits(10.0, 10.0)
