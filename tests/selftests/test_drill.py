"""Tests of the checks in the deployment drill (`make verify NAME=deploy-drill`)."""

from __future__ import annotations

import socket
from base64 import b64encode, urlsafe_b64encode
from pathlib import Path

import pytest

from tests.campaigns.drill.buyers import Order, Waited, waited
from tests.campaigns.drill.traces import Trace, Traces
from tests.campaigns.drill.wires import is_tls, streams_of

pytestmark = pytest.mark.slow

HERE, THERE = "10.77.0.1", "10.77.0.2"


def frame(sender: str, receiver: str, text: bytes, protocol: int = socket.IPPROTO_TCP) -> bytes:
    """Return a padded Ethernet frame carrying `payload` from port 1 to port 2."""
    content = b"\0\1\0\2" + (bytes(8) + b"\x50" + bytes(7) if protocol == socket.IPPROTO_TCP else bytes(4)) + text
    addresses = socket.inet_aton(sender) + socket.inet_aton(receiver)
    length = (20 + len(content)).to_bytes(2, "big")
    return (
        bytes(12) + b"\x08\0\x45\0" + length + bytes(5) + bytes([protocol]) + bytes(2) + addresses + content + bytes(9)
    )


def test_a_text_in_two_frames_is_put_together() -> None:
    frames = [
        frame(HERE, THERE, b"\x16\x03 a sec"),
        frame(THERE, HERE, b"GET /"),
        bytes(12) + b"\x86\xdd" + bytes(60),  # IPv6
        frame(HERE, THERE, b"ret"),
        frame(HERE, THERE, b"hello", socket.IPPROTO_UDP),
    ]
    streams = streams_of(frames)
    assert streams == {
        f"tcp {HERE}:1 {THERE}:2": b"\x16\x03 a secret",
        f"tcp {THERE}:1 {HERE}:2": b"GET /",
        f"udp {HERE}:1 {THERE}:2": b"hello",
    }
    assert [is_tls(stream) for stream in streams.values()] == [True, False, False]


@pytest.mark.parametrize("before", [b"", b"x", b"xy", b"xyz"])
def test_a_trace_is_found_in_every_form(tmp_path: Path, before: bytes) -> None:
    traces = Traces()
    traces.add("name", "Ada Müller")
    name = "Ada Müller".encode()
    forms = (before + name, b"ADA M\xc3\xbcLLER", b"?name=Ada%20M%C3%BCller", b64encode(before + name + b"!"))
    for number, form in enumerate((*forms, urlsafe_b64encode(before + name))):
        (tmp_path / str(number)).write_bytes(b"\0 known \xff" + form + b"\n")
    (tmp_path / "other").write_bytes(b"Ada Mueller")
    assert traces.search([tmp_path], "known") == [Trace("name", tmp_path / str(number)) for number in range(5)]


def test_a_search_that_cannot_find_anything_fails(tmp_path: Path) -> None:
    (tmp_path / "empty").touch()
    with pytest.raises(AssertionError, match="nothing else can be found"):
        Traces().search([tmp_path], "known")


def test_a_pause_counts_for_the_time_that_it_touches() -> None:
    orders = [Order(0.0, 1.0), Order(1.0, 2.0), Order(1.5, 9.0), Order(9.0, 9.5), Order(9.5, 19.5)]
    assert waited(orders, 3.0, 4.0) == Waited(7.0, 7.5)
    assert waited(orders, 9.1, 9.2) == Waited(0.5, 0.5)
    assert waited(orders, 9.1, 30.0) == Waited(10.0, 10.0)
