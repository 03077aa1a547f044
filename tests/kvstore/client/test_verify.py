"""`kvstore verify` finds diverged replicas and the first bad revision, and reports unreachable nodes."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, cast

import pytest

import kvstore
from kvstore.cli import backup as command
from kvstore.cli.main import run
from kvstore.client.admin.members import member_status
from kvstore.client.admin.verify import ReplicaDigest, VerifyResult, verify
from kvstore.client.client import Client
from kvstore.protocol import codec, model
from kvstore.protocol.digests import PagedHash
from kvstore.protocol.errors import Refused, Unavailable, error_for
from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.protocol.model import Digest, DigestResult, ErrorResult, Member, NodeStatus, RangeResult, Record
from kvstore.protocol.packing import pack
from kvstore.state import ranges
from kvstore.state.mvcc import Overlay

PAGE_BYTES = 1000


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.protocol.digests.DIGEST_BYTES_MAX", PAGE_BYTES)


class Replica:
    """All revisions of a store, in the form that `read_digest` needs."""

    def __init__(self) -> None:
        self.revisions: list[dict[bytes, Record]] = [{}]
        self.compacted_revision = 0
        self.applied_index = 100
        self.alarms: tuple[str, ...] = ()
        self.responses_left = 1_000_000  # the node becomes unreachable at zero

    @property
    def revision(self) -> int:
        return len(self.revisions) - 1

    def put(self, key: bytes, value: bytes) -> None:
        revision = len(self.revisions)
        self.revisions.append(self.revisions[-1] | {key: Record(key, value, revision, revision, 1)})

    def damage(self, key: bytes, value: bytes, since: int) -> None:
        for records in self.revisions[since:]:
            records[key] = Record(key, value, 1, 1, 1)

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        return self.scan_at(start, end, self.revision)

    def scan_at(self, start: bytes, end: bytes, revision: int) -> Iterator[tuple[bytes, bytes]]:
        for key, record in sorted(self.revisions[revision].items()):
            if start <= key and (not end or key < end):
                yield key, pack(record)


class FakeClient:
    """A client for replicas named `n1`, `n2` and so on. Each name doubles as the node's address."""

    def __init__(self, *replicas: Replica, without_address: tuple[str, ...] = ()) -> None:
        self.replicas = {f"n{number}": replica for number, replica in enumerate(replicas, 1)}
        self.members = tuple(
            Member(name, "", "" if name in without_address else name, "", True) for name in self.replicas
        )
        self.page_sizes: list[int] = []  # in records
        self.impostors: dict[str, tuple[str, str]] = {}  # address -> (name, node id) of the node that responds

    async def range(self, **_: object) -> RangeResult:
        revision = max(replica.revision for replica in self.replicas.values())
        return RangeResult(revision, (), len(self.replicas["n1"].revisions[-1]))

    async def status(self, address: str = "", *, digest: bool = False, timeout: float | None = None) -> NodeStatus:
        if address:
            self._check_alive(address)
        name, node_id = self.impostors.get(address, (address or "n1", ""))
        replica = self.replicas[address or "n1"]
        position = (1, 1, replica.applied_index, 1, 1, replica.revision)
        return NodeStatus(
            name, "c", "leader", "n1", "n1", *position, self.members, (), node_id=node_id, alarms=replica.alarms
        )

    async def digest(self, start: bytes = b"", end: bytes = b"", *, revision: int, address: str) -> DigestResult:
        replica = self._consume_response(address)
        request = Digest(start, end, revision, model.DIGEST_RECORDS_MAX, PAGE_BYTES)
        result = codec.decode_result(ranges.read_digest(cast(Overlay, replica), request))
        if isinstance(result, ErrorResult):
            raise error_for(result.code, result.message)
        assert isinstance(result, DigestResult)
        self.page_sizes.append(result.count)
        return result

    def _check_alive(self, address: str) -> None:
        if not self.replicas[address].responses_left:
            raise Unavailable(f"{address} is gone", code="timeout")

    def _consume_response(self, address: str) -> Replica:
        self._check_alive(address)
        replica = self.replicas[address]
        replica.responses_left -= 1
        return replica

    async def verify(self) -> VerifyResult:
        return await verify(cast(Client, self))


def new_replica(count: int = 40, value_bytes: int = 200) -> Replica:
    replica = Replica()
    for number in range(count):
        replica.put(b"%04d" % number, b"v" * value_bytes)
    return replica


@pytest.fixture
def cluster() -> FakeClient:
    return FakeClient(new_replica(), new_replica(), new_replica())


def statuses(result: VerifyResult) -> dict[str, str]:
    return {replica.member.name: replica.status for replica in result.replicas}


def diverged_at(result: VerifyResult) -> dict[str, int]:
    return {replica.member.name: replica.differs_since for replica in result.replicas if replica.differs}


@pytest.mark.parametrize("count", [0, 39])
async def test_replica_that_skipped_writes_differs_unless_it_is_lagging(count: int) -> None:
    cluster = FakeClient(new_replica(), new_replica(), new_replica(count))
    assert diverged_at(await cluster.verify()) == {"n3": count + 1}
    cluster.replicas["n3"].applied_index -= 1
    assert statuses(await cluster.verify())["n3"] == "unreachable"


async def test_leader_with_an_extra_write_differs() -> None:
    assert diverged_at(await FakeClient(new_replica(41), new_replica(), new_replica()).verify()) == {"n1": 41}


async def test_alarm_marks_replica_as_different_until_it_is_repaired(cluster: FakeClient) -> None:
    cluster.replicas["n3"].alarms = ("replicas_differ:n3",)
    result = await cluster.verify()
    assert (result.agree, result.alarms) == (True, ("replicas_differ:n3",))
    cluster.replicas["n1"].alarms = ("replicas_differ:n3",)
    cluster.replicas["n3"].responses_left = 0
    assert statuses(await cluster.verify()) == {"n1": "same", "n2": "same", "n3": "differs"}


async def test_pages_are_limited_by_size(cluster: FakeClient) -> None:
    result = await cluster.verify()
    assert result.agree
    assert set(cluster.page_sizes) == {5, 0}, "expected pages of five 237-byte records, then an empty page"
    expected = PagedHash()
    for record in cluster.replicas["n1"].revisions[-1].values():
        expected.add(record)
    assert {replica.digest for replica in result.replicas} == {expected.digest()}, (
        "the digest must match the backup digest"
    )


@pytest.mark.parametrize("value", [b"x" * 200, b"", b"x" * 3000])
@pytest.mark.parametrize("key", [b"", b"0000", b"0017", b"0039", b"9"])
async def test_divergence_is_detected_when_page_boundaries_differ(
    cluster: FakeClient, key: bytes, value: bytes
) -> None:
    cluster.replicas["n2"].damage(key, value, since=29)
    result = await cluster.verify()
    assert statuses(result) == {"n1": "same", "n2": "differs", "n3": "same"}
    assert diverged_at(result) == {"n2": 29}
    assert not result.undecided


async def test_missing_trailing_records_are_detected(cluster: FakeClient) -> None:
    for key in [b"%04d" % number for number in range(30, 40)]:
        del cluster.replicas["n3"].revisions[-1][key]
    assert diverged_at(await cluster.verify()) == {"n3": 40}


async def test_largest_possible_key_is_compared(cluster: FakeClient) -> None:
    for replica in cluster.replicas.values():
        replica.put(b"\xff" * KEY_BYTES_MAX, b"")
    assert (await cluster.verify()).agree
    cluster.replicas["n2"].damage(b"\xff" * KEY_BYTES_MAX, b"x", since=41)
    assert diverged_at(await cluster.verify()) == {"n2": 41}


async def test_first_bad_revision_is_found_after_data_has_shrunk(cluster: FakeClient) -> None:
    for replica in cluster.replicas.values():
        for number in range(40):
            replica.put(b"%04d" % number, b"small")
    cluster.replicas["n1"].damage(b"0013", b"damaged", since=45)
    assert diverged_at(await cluster.verify()) == {"n1": 45}


async def test_search_for_first_bad_revision_stops_at_compaction(cluster: FakeClient) -> None:
    cluster.replicas["n1"].damage(b"0000", b"", since=1)
    for replica in cluster.replicas.values():
        replica.compacted_revision = 33
    assert diverged_at(await cluster.verify()) == {"n1": 33}


async def test_search_continues_after_node_failure() -> None:
    cluster = FakeClient(*(new_replica() for _ in range(5)))
    for name in ("n2", "n4"):
        cluster.replicas[name].damage(b"0000", b"", since=7)
    cluster.replicas["n4"].responses_left = 9 + 1  # all of its pages, and one more
    result = await cluster.verify()
    assert statuses(result) == {"n1": "same", "n2": "differs", "n3": "same", "n4": "differs", "n5": "same"}
    assert diverged_at(result) == {"n2": 7, "n4": 0}
    assert [replica.error and replica.error.code for replica in result.replicas] == [None, None, None, "timeout", None]


async def test_search_fails_over_to_another_good_replica(cluster: FakeClient) -> None:
    cluster.replicas["n3"].damage(b"0000", b"", since=7)
    cluster.replicas["n1"].responses_left = 9 + 1
    assert diverged_at(await cluster.verify()) == {"n3": 7}
    cluster.replicas["n1"].responses_left = cluster.replicas["n2"].responses_left = 9 + 1
    result = await cluster.verify()
    assert statuses(result) == {"n1": "same", "n2": "same", "n3": "differs"}
    assert diverged_at(result) == {"n3": 0}
    assert [replica.error for replica in result.replicas] == [None, None, None]


async def test_unreachable_members_are_reported() -> None:
    cluster = FakeClient(new_replica(), new_replica(), new_replica(), without_address=("n3",))
    assert statuses(await cluster.verify()) == {"n1": "same", "n2": "same", "n3": "no client address"}
    cluster.replicas["n2"].responses_left = 0
    result = await cluster.verify()
    assert statuses(result) == {"n1": "same", "n2": "unreachable", "n3": "no client address"}
    assert not result.agree


@pytest.mark.parametrize("replica", [new_replica(), Replica()])
async def test_different_node_at_member_address_is_reported(replica: Replica) -> None:
    cluster = FakeClient(replica, replica, replica)
    cluster.impostors["n3"] = ("n1", "id-1")
    result = await cluster.verify()
    assert statuses(result) == {"n1": "same", "n2": "same", "n3": "another node"}
    error = result.replicas[2].error
    assert error is not None
    assert error.code == "wrong_node"
    assert error.message.startswith("expected n3 at n3")
    assert error.message.endswith("but found another node, n1")
    assert not result.agree


async def test_node_with_member_name_but_different_id_is_reported() -> None:
    cluster = FakeClient(new_replica(), new_replica())
    cluster.members = tuple(Member(name, "", name, f"id-{name}", True) for name in cluster.replicas)
    cluster.impostors["n1"] = ("n1", "")  # older versions do not report a node id
    cluster.impostors["n2"] = ("n2", "id-anew")
    assert statuses(await cluster.verify()) == {"n1": "same", "n2": "another node"}
    cluster.impostors["n2"] = ("n2", "id-n2")
    assert (await cluster.verify()).agree


async def test_invalid_address_error_names_member() -> None:
    async with kvstore.connect("127.0.0.1:1") as client:
        for address in ("nonsense", "127.0.0.1:0"):
            with pytest.raises(Refused, match=f"cannot query n1: '{address}' is not host:port"):
                await member_status(client, Member("n1", "", address, "", True))


async def test_unreachable_node_is_reported_for_empty_store() -> None:
    cluster = FakeClient(Replica(), Replica(), Replica())
    assert (await cluster.verify()).agree
    cluster.replicas["n2"].responses_left = 0
    result = await cluster.verify()
    assert statuses(result) == {"n1": "same", "n2": "unreachable", "n3": "same"}
    assert not result.agree


async def test_result_is_undecided_without_majority(cluster: FakeClient) -> None:
    cluster.replicas["n1"].responses_left = 0
    cluster.replicas["n3"].damage(b"0000", b"", since=7)
    result = await cluster.verify()
    assert result.undecided
    assert statuses(result) == {"n1": "unreachable", "n2": "differs", "n3": "differs"}
    assert diverged_at(result) == {"n2": 7, "n3": 7}


async def test_all_replicas_failing_is_reported_as_unreachable(cluster: FakeClient) -> None:
    for replica in cluster.replicas.values():
        replica.compacted_revision = 41
    result = await cluster.verify()
    assert set(statuses(result).values()) == {"unreachable"}
    assert not result.undecided


SAME = ReplicaDigest(Member("n1", "", "h:1", "", True), b"d", 5)
NO_ADDRESS = ReplicaDigest(Member("n2", "", "", "", True))
UNREACHABLE = ReplicaDigest(Member("n3", "", "h:3", "", True), error=Unavailable("gone", code="timeout"))
WRONG_NODE = ReplicaDigest(Member("n6", "", "h:6", "", True), error=Refused("n1 answers there", code="wrong_node"))
DIFFERS = ReplicaDigest(Member("n4", "", "h:4", "", True), b"e", 6, True, 77)
DIFFERS_SINCE_UNKNOWN = ReplicaDigest(
    Member("n5", "", "h:5", "", True), b"e", 6, True, 0, Refused("x", code="too_many_sessions")
)


@pytest.mark.parametrize(
    ("replicas", "code"),
    [
        ((SAME, SAME), 0),
        ((SAME, NO_ADDRESS), 3),
        ((SAME, UNREACHABLE), 3),
        ((SAME, WRONG_NODE), 3),
        ((SAME, DIFFERS), 1),
        ((SAME, UNREACHABLE, DIFFERS_SINCE_UNKNOWN), 1),
    ],
)
def test_command_reports_each_status_and_sets_exit_code(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], replicas: tuple[ReplicaDigest, ...], code: int
) -> None:
    async def fake_compare(*_: object) -> VerifyResult:
        return VerifyResult(99, replicas)

    monkeypatch.setattr(command, "compare", fake_compare)
    assert run(["verify", "-o", "json"]) == code
    report: dict[str, Any] = json.loads(capsys.readouterr().out)
    assert report["agree"] is (code == 0)
    assert [replica["status"] for replica in report["replicas"]] == [replica.status for replica in replicas]
    assert run(["verify"]) == code
    table = capsys.readouterr().out
    notes = {
        "n2": "no client address",
        "n3": "unreachable: timeout",
        "n4": "differs since revision 77",
        "n5": "differs since an unknown revision: too_many_sessions",
        "n6": "another node: n1 answers there",
    }
    for replica in replicas:
        assert notes.get(replica.member.name, "the same") in table


def test_command_reports_missing_majority(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    async def fake_compare(*_: object) -> VerifyResult:
        return VerifyResult(99, (DIFFERS, DIFFERS), undecided=True)

    monkeypatch.setattr(command, "compare", fake_compare)
    assert run(["verify"]) == 1
    assert "the damaged ones cannot be identified" in capsys.readouterr().out
