"""Captures the traffic between machines in a pcap file, which tcpdump and Wireshark can read.

Traffic that stays within one machine is not captured.
"""

from __future__ import annotations

import asyncio
import socket
import struct
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from tests.campaigns.drill.machines import BRIDGE

_ETH_P_ALL: Final = 3  # missing from the socket module before Python 3.12
_STATISTICS: Final = (263, 6)  # SOL_PACKET, PACKET_STATISTICS
_IPV4: Final = b"\x08\x00"
# Offsets of the IPv4 addresses in an Ethernet frame.
_SENDER, _RECEIVER = slice(26, 30), slice(30, 34)
_PROTOCOLS: Final = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp"}
_HEADER: Final = struct.pack("<IHHiIII", 0xA1B2C3D4, 2, 4, 0, 0, 1 << 18, 1)
_RECORD: Final = struct.Struct("<IIII")
_FRAME_BYTES_MAX: Final = 1 << 18
# Buffers several seconds of traffic while the drill is busy.
_BUFFER_BYTES: Final = 64 << 20
# The number of frames to read before yielding to the event loop.
_BATCH_MAX: Final = 100


class PacketCapture:
    """Writes all frames to a file until closed. Raises PermissionError without access to raw sockets."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ETH_P_ALL))
        self._socket.setblocking(False)
        for option in (socket.SO_RCVBUF, 33):  # 33 is SO_RCVBUFFORCE, which requires privileges
            try:
                self._socket.setsockopt(socket.SOL_SOCKET, option, _BUFFER_BYTES)
            except PermissionError:
                break
        self._file = path.open("wb")
        self._file.write(_HEADER)
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._socket, self._read)

    def _read(self) -> None:
        for _ in range(_BATCH_MAX):
            try:
                frame, (interface, _, kind, *_) = self._socket.recvfrom(_FRAME_BYTES_MAX)
            except BlockingIOError:
                return
            # A bridged frame is seen on several interfaces. Record it only where it leaves the bridge, towards a
            # machine or this process.
            leaves_bridge = (kind == socket.PACKET_OUTGOING) == (interface != BRIDGE)
            if leaves_bridge and frame[_SENDER] != frame[_RECEIVER]:
                seconds, nanoseconds = divmod(time.time_ns(), 1_000_000_000)
                self._file.write(_RECORD.pack(seconds, nanoseconds // 1000, len(frame), len(frame)) + frame)

    def close(self) -> int:
        """Stop capturing, and return the number of frames that the kernel dropped."""
        self._read()
        self._loop.remove_reader(self._socket)
        _, dropped = struct.unpack("II", self._socket.getsockopt(*_STATISTICS, 8))
        self._socket.close()
        self._file.close()
        return int(dropped)


def read_frames(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        file.seek(len(_HEADER))
        while record := file.read(_RECORD.size):
            yield file.read(_RECORD.unpack(record)[2])


def reassemble_streams(frames: Iterable[bytes]) -> dict[str, bytes]:
    """Reassemble each direction of each connection, because a string may span frames.

    Keys look like `tcp 10.77.0.1:7421 10.77.0.2:51234`, with the sender first.
    """
    streams: defaultdict[str, bytearray] = defaultdict(bytearray)
    for frame in frames:
        protocol = _PROTOCOLS.get(frame[23]) if frame[12:14] == _IPV4 else None
        if protocol is None:
            continue
        packet = frame[14 : 14 + int.from_bytes(frame[16:18], "big")]
        segment = packet[4 * (packet[0] & 15) :]
        ports = struct.unpack_from(">HH", segment)
        endpoints = [
            f"{socket.inet_ntoa(frame[field])}:{port}" for field, port in zip((_SENDER, _RECEIVER), ports, strict=True)
        ]
        header_size = 4 * (segment[12] >> 4) if protocol == "tcp" else 8
        streams[" ".join([protocol, *endpoints])] += segment[header_size:]
    return {name: bytes(stream) for name, stream in streams.items()}


def is_tls(stream: bytes) -> bool:
    return 20 <= stream[0] <= 23 and stream[1:2] == b"\x03"
