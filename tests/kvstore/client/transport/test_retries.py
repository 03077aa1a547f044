"""Which requests the client retries, and which error it raises at the deadline."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
from msgspec import Raw

import kvstore
from bench.rig.patience import until
from kvstore import Client, DeleteResult, InternalError, OutcomeUnknown, Refused, Unavailable
from kvstore.client.transport import call as client_call
from kvstore.protocol import codec
from kvstore.protocol.codec import Write
from kvstore.protocol.errors import UNAVAILABLE_CODES
from tests.support.fakes.server import (
    Action,
    DelayedReplies,
    FakeCluster,
    FakeNode,
    apply_and_close,
    apply_and_fail,
    apply_without_reply,
    close,
    fail,
    swallow,
)

pytestmark = pytest.mark.idle_clock

RETRYABLE_CODES = sorted(UNAVAILABLE_CODES - {"timeout", "closed", "transfer_failed"})


@pytest.fixture
async def kv(cluster: FakeCluster) -> AsyncIterator[Client]:
    async with kvstore.connect(cluster.endpoints) as kv:
        await kv.put(b"first", b"")  # connect and open a session
        for node in cluster.nodes:
            node.frames.clear()
        yield kv


@pytest.mark.parametrize("code", RETRYABLE_CODES)
async def test_request_is_retried_on_transient_error(kv: Client, node: FakeNode, code: str) -> None:
    node.script.extend((fail(code), fail(code)))
    assert (await kv.add(b"n", 1)).value == 1
    assert len(node.writes) == 3
    assert len({(write.session, write.seq) for write in node.writes}) == 1
    node.script.extend((fail(code), fail(code)))
    assert await kv.get(b"n") is not None


@pytest.mark.parametrize("action", [apply_and_close, close, apply_and_fail("outcome_unknown"), fail("outcome_unknown")])
async def test_in_doubt_write_is_retried_and_applied_once(
    kv: Client, cluster: FakeCluster, node: FakeNode, action: Action
) -> None:
    node.script.append(action)
    assert (await kv.add(b"n", 1)).value == 1
    first, second = node.writes
    assert (first.session, first.seq) == (second.session, second.seq)
    assert cluster.fake.applied[first.session, first.seq] == 1
    assert cluster.fake.records[b"n"].value == b"1"


async def test_concurrent_in_doubt_writes_are_each_applied_once(
    kv: Client, cluster: FakeCluster, node: FakeNode
) -> None:
    node.script.extend([apply_without_reply] * 50 + [apply_and_close])
    results = await asyncio.gather(*(kv.add(b"n", 1) for _ in range(100)))
    assert sorted(result.value for result in results) == list(range(1, 101))
    assert max(cluster.fake.applied.values()) == 1


@pytest.mark.parametrize("action", [swallow, apply_without_reply, apply_and_fail("outcome_unknown")])
async def test_in_doubt_write_raises_outcome_unknown_at_deadline(kv: Client, node: FakeNode, action: Action) -> None:
    node.always = action
    with pytest.raises(OutcomeUnknown) as caught:
        await kv.put(b"a", b"1", timeout=0.1)
    assert caught.value.code == "outcome_unknown"
    node.always = None
    await kv.put(b"a", b"2")  # the client still works


async def test_outcome_stays_unknown_after_lost_response(kv: Client, node: FakeNode) -> None:
    """The rejection of a retry says nothing about the first attempt."""
    node.script.append(apply_and_close)
    node.always = fail("overloaded")
    with pytest.raises(OutcomeUnknown):
        await kv.put(b"a", b"1", timeout=0.2)


async def test_write_that_was_never_accepted_raises_unavailable(
    kv: Client, cluster: FakeCluster, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Prevent retries, because one that is in flight at the deadline would make the outcome unknown.
    monkeypatch.setattr(client_call, "BACKOFF_MIN_S", 1e9)
    monkeypatch.setattr(client_call, "BACKOFF_MAX_S", 1e9)
    node.always = fail("overloaded")
    for timeout_s in (0.2, 0.8, 3.2, 12.8):  # a slow machine may miss the shorter deadlines
        with pytest.raises((Unavailable, OutcomeUnknown)) as caught:
            await kv.put(b"a", b"1", timeout=timeout_s)
        if caught.value.code == "overloaded":
            break
    assert caught.value.code == "overloaded", "the error must report the last rejection, not the timeout"
    assert isinstance(caught.value, Unavailable)
    assert "injected failure: overloaded" in caught.value.message
    node.always = None
    await kv.get(b"a")
    assert b"a" not in cluster.fake.records


async def test_read_raises_unavailable_at_deadline(kv: Client, node: FakeNode) -> None:
    node.always = swallow
    with pytest.raises(Unavailable) as caught:
        await kv.get(b"a", timeout=0.1)
    assert caught.value.code == "timeout"


async def test_unanswered_retry_is_reported_as_timeout(kv: Client, node: FakeNode) -> None:
    node.script.append(fail("overloaded"))
    node.always = swallow
    with pytest.raises(Unavailable) as caught:
        await kv.get(b"a", timeout=0.3)
    assert caught.value.code == "timeout"


async def test_retries_back_off(kv: Client, node: FakeNode) -> None:
    node.always = fail("overloaded")
    with pytest.raises((Unavailable, OutcomeUnknown)):  # the deadline may pass during the last attempt
        await kv.put(b"a", b"1", timeout=1.0)
    # With full jitter, the nth delay averages half of 10 ms * 2**n, so over 40 attempts is practically impossible.
    assert 3 <= len(node.writes) <= 40


@pytest.mark.parametrize("code", ["invalid_request", "out_of_range", "lease_not_found", "a_code_of_a_newer_server"])
async def test_permanent_rejection_is_not_retried(kv: Client, node: FakeNode, code: str) -> None:
    node.script.append(fail(code))
    with pytest.raises(Refused) as caught:
        await kv.put(b"a", b"1")
    assert caught.value.code == code
    assert len(node.writes) == 1


async def test_internal_error_is_not_retried(kv: Client, node: FakeNode) -> None:
    node.script.append(fail("internal"))
    with pytest.raises(InternalError):
        await kv.put(b"a", b"1")
    assert len(node.writes) == 1


async def test_wrong_response_type_raises_internal_error(kv: Client, node: FakeNode) -> None:
    def respond_with_wrong_type(node: FakeNode, connection: object, frame: Write) -> None:
        result = codec.encode_result(DeleteResult(1, 0))
        connection.reply(codec.Answer(frame.id, Raw(result)))  # type: ignore[attr-defined]

    node.script.append(respond_with_wrong_type)  # type: ignore[arg-type]
    with pytest.raises(InternalError):
        await kv.put(b"a", b"1")


@pytest.mark.parametrize("junk", [b"\x01", b"\x92\x63\x02", b"\x92\xcd\x03\xe7\x02"])
async def test_undecodable_response_leaves_outcome_unknown(
    kv: Client, cluster: FakeCluster, node: FakeNode, junk: bytes
) -> None:
    def respond_with_junk(node: FakeNode, connection: object, frame: Write) -> None:
        node.execute(frame)
        connection.reply(codec.Answer(frame.id, Raw(junk)))  # type: ignore[attr-defined]

    node.script.append(respond_with_junk)  # type: ignore[arg-type]
    assert (await kv.add(b"n", 1)).value == 1, "the retry must get the cached response"
    node.always = respond_with_junk  # type: ignore[assignment]
    with pytest.raises(OutcomeUnknown):
        await kv.add(b"n", 1, timeout=0.2)
    assert cluster.fake.records[b"n"].value == b"2"


async def test_late_response_is_ignored(kv: Client, cluster: FakeCluster, node: FakeNode) -> None:
    delayed = DelayedReplies()
    node.script.append(delayed)
    with pytest.raises(OutcomeUnknown):
        await kv.put(b"a", b"1", timeout=0.05)
    delayed.release()
    await kv.put(b"b", b"2")
    assert (await kv.range(prefix=b"")).count >= 2


async def test_concurrent_calls_have_separate_timeouts(kv: Client, node: FakeNode) -> None:
    node.always = swallow
    outcomes = await asyncio.gather(
        *(kv.put(b"%d" % number, b"", timeout=0.05 + 0.002 * number) for number in range(50)), return_exceptions=True
    )
    assert all(isinstance(outcome, OutcomeUnknown) for outcome in outcomes)
    assert len({id(outcome) for outcome in outcomes}) == 50


async def test_concurrent_reads_are_limited(kv: Client, node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_call, "READS_MAX", 10)
    node.always = swallow
    calls = [asyncio.ensure_future(kv.get(b"a")) for _ in range(10)]
    await until(lambda: len(node.reads) == 10)
    with pytest.raises(Unavailable) as caught:
        await kv.get(b"a")
    assert caught.value.code == "overloaded"
    for call in calls:
        call.cancel()
    await asyncio.wait(calls)
    node.always = None
    await kv.get(b"a")


# --- membership: not protected by a session -------------------------------------------------------------------------


async def test_membership_changes_go_to_the_leader() -> None:
    async with FakeCluster(3) as cluster, kvstore.connect(cluster.nodes[1].address) as kv:
        cluster.elect(cluster.nodes[2])
        members = await kv.member_add("n4", "127.0.0.1:1", "127.0.0.1:2", "id", cluster.cluster_id)
        assert [member.name for member in members] == ["n1", "n2", "n3"]
        await kv.member_promote("n4")
        await kv.transfer_leader()
        await kv.member_remove("n4")
        kinds = [type(frame).__name__ for frame in cluster.admin_requests]
        assert kinds == ["MemberAdd", "MemberPromote", "TransferLeader", "MemberRemove"]


async def test_failed_membership_change_raises_without_retry(cluster: FakeCluster) -> None:
    async with kvstore.connect(cluster.endpoints) as kv:
        for code, error_type in (("would_lose_quorum", Refused), ("transfer_failed", Unavailable)):
            cluster.admin_failure = code
            with pytest.raises(error_type) as caught:
                await kv.member_remove("n1")
            assert caught.value.code == code
        cluster.admin_failure = "outcome_unknown"
        with pytest.raises(OutcomeUnknown):
            await kv.member_remove("n1")
        assert len(cluster.admin_requests) == 3


async def test_in_doubt_membership_change_is_not_retried(cluster: FakeCluster) -> None:
    async with kvstore.connect(cluster.endpoints) as kv:
        await kv.put(b"a", b"")
        cluster.nodes[0].silent = True
        with pytest.raises(OutcomeUnknown):
            await kv.member_remove("n1", timeout=0.1)
