from __future__ import annotations

from typing import Any

import pytest

from kvstore.protocol.model import (
    Compact,
    Delete,
    GrantLease,
    NoteBackup,
    OpenSession,
    Put,
    RaiseVersion,
    Range,
    RevokeCertificates,
    RevokeLease,
)
from kvstore.protocol.versions import CHECKSUM_VERSION
from tests.kvstore.state.node import StateNode

MANY_PUTS = [Put(b"%d" % number, b"") for number in range(1000)]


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
        pytest.param([*MANY_PUTS, Put(b"a", b"1")], [*MANY_PUTS, Put(b"a", b"2")], id="large entry"),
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
    """Otherwise, nodes would outvote each other during the next rolling upgrade."""
    records = Put(b"a", b"1", 7), Put(b"a", b"2", 7), Delete(b"old"), Compact(1)
    others = OpenSession(), RevokeLease(8), RevokeCertificates("a", 1), NoteBackup(1, 0, False)
    assert checksum_after(*records, *others) == 1979923625
