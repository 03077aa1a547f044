"""Errors carry facts, so neither the replicas nor the client depend on how a node words them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgpack
import pytest
from msgspec import Raw
from msgspec.structs import replace

import kvstore
from bench.rig.cluster import Cluster
from bench.rig.patience import PATIENCE_S
from kvstore.protocol import codec, model, versions
from kvstore.state import txn
from tests.kvstore.server.single_node import ADMIN_KEY, running_cluster
from tests.kvstore.state.model import Call
from tests.kvstore.state.node import NEW_KEY_ARGS, StateNode
from tests.kvstore.state.refusals import ADA, BOB, REQUESTS, SETUP

MISMATCH = """the record ("users", "bob") does not fit the index 'email': """
MESSAGES = {
    "not_unique": """("users", "bob") would have the same value in the unique index 'email' as the record ("users", """,
    "not_json": 'the record ("users", "bob") is indexed, so it must be a JSON object, nested at most 64 deep',
    "field_missing": MISMATCH + "it lacks the field 'email'",
    "field_invalid": MISMATCH + "its field 'email' must be ",
    "entry_too_large": MISMATCH + "its entry would exceed 2560 bytes",
    "written_twice": "a is written twice",
    "written_and_deleted": "a is written and also deleted",
    "appended_and_written": "new/0000000000000000005-0000 is appended, and then written",
    "append_blocked": "an append cannot create log/0000000000000000005-0000",
}


def reword_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    def encode(result: Any) -> bytes:
        is_error = isinstance(result, model.ErrorResult)
        return codec.encode_result(replace(result, message="reworded") if is_error else result)

    monkeypatch.setattr(txn, "_encode", encode)


def reject_all(version: int = versions.VERSION) -> tuple[StateNode, list[Any]]:
    """Send all `REQUESTS` in a session, and retry them after a restart."""
    node = StateNode()
    node.apply(model.RaiseVersion(version), *SETUP, version=version)
    session = node.execute(model.OpenSession(), version=version).session
    calls = [Call(request, session, seq, 1) for seq, request in enumerate(REQUESTS.values(), 1)]
    errors = node.apply(*calls, version=version)
    node.restart()
    assert node.apply(*calls, version=version) == errors
    node.apply(Call(model.KeepSession(), session, 0, 3), version=version)
    return node, errors


def test_every_reason_is_sent_and_documented() -> None:
    _, errors = reject_all()
    assert [error.facts.reason for error in errors] == list(REQUESTS)
    rows = (Path(__file__).parents[2] / "docs/store/protocol.md").read_text(encoding="utf-8").splitlines()
    for error in errors:
        assert any(row.startswith(f"| `{error.code}` |") and f"`{error.facts.reason}`" in row for row in rows)


def test_replicas_may_word_errors_differently(monkeypatch: pytest.MonkeyPatch) -> None:
    original, _ = reject_all()
    reword_messages(monkeypatch)
    reworded, errors = reject_all()
    assert {error.message for error in errors} == {"reworded"}
    assert reworded.machine.checksum == original.machine.checksum
    assert reworded.machine.digest() == original.machine.digest()


def test_replicas_must_agree_on_facts() -> None:
    results = [model.DetailedError("out_of_range", "", (), model.ErrorFacts("sum", sum=total)) for total in (1, 2)]
    assert len({codec.replicated_part(codec.encode_result(result)) for result in results}) == 2


def test_counted_size_covers_a_message_that_quotes_the_longest_key() -> None:
    put = model.Put(b"\xff" * model.KEY_BYTES_MAX, b"")
    (response,) = StateNode().apply_raw(model.Txn(success=(put, put)))
    assert codec.counted_bytes(response) >= len(response) > 5 * model.KEY_BYTES_MAX


def test_entries_of_the_previous_version_have_no_facts() -> None:
    _, errors = reject_all(versions.FACTS_VERSION - 1)
    assert {type(error) for error in errors} == {model.ErrorResult}


async def test_client_composes_messages_from_facts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reword_messages(monkeypatch)
    async with running_cluster(tmp_path) as cluster, cluster.client() as kv:
        for request in SETUP:
            await kv._submitter.write(request, None)
        errors = {}
        for reason in MESSAGES:
            with pytest.raises(kvstore.Refused) as caught:
                await kv._submitter.write(REQUESTS[reason], None)
            assert MESSAGES[reason] in caught.value.message
            errors[reason] = caught.value
        duplicate = errors["not_unique"]
        assert (duplicate.key, duplicate.index, duplicate.other_key) == (BOB, "email", ADA)
        assert errors["not_json"].key == errors["field_missing"].key == BOB

        async def take_and_refill(transaction: kvstore.Transaction) -> None:
            transaction.add("stock", -3, min=0)
            transaction.add("stock", 10)

        with pytest.raises(kvstore.OutOfRange, match="the sum -1 is below the minimum of 0"):
            await kv.run_transaction(take_and_refill)


async def test_denial_names_keys_that_differ_only_at_the_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reword_messages(monkeypatch)
    allowed, denied = (b"x" * 100 + suffix for suffix in (b"a", b"b"))
    async with running_cluster(tmp_path) as cluster:
        async with cluster.client() as kv:
            await kv._submitter.write(ADMIN_KEY, None)
        async with cluster.client("ops") as kv:
            await kv._submitter.write(model.SetAccess("app", write=(allowed,), **NEW_KEY_ARGS), None)
        async with cluster.client("app") as kv:
            with pytest.raises(kvstore.AccessDenied, match=f"'app' may not write .* --write {denied.decode()} "):
                await kv.txn(success=[model.Put(allowed, b""), model.Put(denied, b"")])


@pytest.mark.integration
@pytest.mark.parametrize(("protocol", "tag", "length"), [(2, 127, 4), (3, 126, 5)])
async def test_only_protocol_3_gets_facts(tmp_path: Path, protocol: int, tag: int, length: int) -> None:
    async with Cluster(tmp_path) as cluster, cluster.client() as kv:
        await kv.put("stock", "2")
        leader = await cluster.leader()
        follower = next(name for name in cluster.nodes if name != leader)
        write = codec.Write(2, 0, 0, 0, Raw(codec.encode_request(REQUESTS["sum"])))
        for name, frame in ((leader, write), (follower, codec.Relayed(write))):
            data = codec.encode_frame(codec.Hello(1, protocol)) + codec.encode_frame(frame)
            answer = await cluster.exchange(name, data, frame.id, PATIENCE_S)
            error = msgpack.unpackb(bytes(answer.result))
            assert (error[0], error[1], len(error)) == (tag, "out_of_range", length)
