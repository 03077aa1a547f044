from __future__ import annotations

import lzma
from pathlib import Path
from typing import Any

import pytest
from msgspec import msgpack

from kvstore.protocol.model import (
    Delete,
    GrantLease,
    NoteBackup,
    Put,
    RaiseVersion,
    Range,
    RevokeCertificates,
    RevokeLease,
)
from kvstore.protocol.versions import CHECKSUM_VERSION
from kvstore.state.machine import DATA, Machine
from tests.kvstore.state.node import StateNode

MANY_PUTS = [Put(b"%d" % number, b"") for number in range(1500)]
LARGE_PUTS = [Put(b"%d" % number, bytes(600_000)) for number in range(2)]


def replay(name: str) -> Machine:
    log = Path(__file__).parents[2] / "compatibility" / name
    machine = StateNode().machine
    for index, payload in enumerate(msgpack.decode(lzma.decompress(log.read_bytes())), 1):
        machine.apply(index, 1, DATA, payload)
    return machine


def checksum_after(*requests: Any, version: int = CHECKSUM_VERSION) -> int:
    node = StateNode()
    node.apply(RaiseVersion(version), Put(b"old", b"1"), GrantLease(5000, 7), GrantLease(5000, 8), version=version)
    node.apply(*requests, version=version)
    node.restart()
    node.apply(Put(b"later", b""), version=version)
    return node.machine.checksum


@pytest.mark.parametrize(
    ("left", "right"),
    [
        pytest.param([Put(b"a", b"1")], [Put(b"a", b"2")], id="value"),
        pytest.param([Put(b"a", b"1")], [Put(b"b", b"1")], id="key"),
        pytest.param([Put(b"a", b"1"), Delete(b"a")], [Put(b"a", b"2"), Delete(b"a")], id="history"),
        pytest.param([*MANY_PUTS, Put(b"a", b"1")], [*MANY_PUTS, Put(b"b", b"1")], id="large entry"),
        pytest.param([*LARGE_PUTS, Put(b"a", b"1")], [*LARGE_PUTS, Put(b"a", b"2")], id="large records"),
        pytest.param([Range(b"old")], [Range(b"missing")], id="response"),
        pytest.param([RevokeLease(7)], [RevokeLease(8)], id="lease"),
        pytest.param([RevokeCertificates("a", 1)], [RevokeCertificates("b", 1)], id="access"),
        pytest.param([NoteBackup(0, 0, False)], [NoteBackup(1, 0, False)], id="backup status"),
    ],
)
def test_different_effects_leave_different_checksums(left: list[Any], right: list[Any]) -> None:
    assert checksum_after(*left) != checksum_after(*right)


def test_checksum_is_zero_while_older_nodes_may_be_members() -> None:
    assert checksum_after(Put(b"a", b"1"), version=CHECKSUM_VERSION - 1) == 0


def test_checksum_of_a_cluster_version_never_changes() -> None:
    """Otherwise, nodes would outvote each other during the next rolling upgrade.

    If this fails, make your change depend on a new cluster version. The log was recorded from `test_twin.Workload`.
    """
    assert replay("log-15.msgpack.xz").checksum == 2010678548


def test_log_of_4_0_0_replays_to_the_same_state() -> None:
    """4.0.0 wrote this log from `refusals.py` and `test_twin.Workload`, and computed these values."""
    machine = replay("log-16.msgpack.xz")
    assert (machine.checksum, machine.digest()) == (2488479685, "fa37dc6c264acbd4f69b25dc643636a9")
