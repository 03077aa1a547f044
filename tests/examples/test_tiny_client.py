"""Tests for the minimal example client, which needs only msgpack and a socket."""

from __future__ import annotations

import asyncio
import sys
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from bench.rig.cluster import Cluster
from bench.rig.patience import PATIENCE_S
from examples import tiny_client
from examples.tiny_client import ADD, ANSWER, PUT, TXN, Client, Error
from kvstore.protocol.errors import CODES
from tests.kvstore.server.single_node import ADMIN_KEY, SECRET, running_cluster
from tests.support.imports import imports

PATH = Path(tiny_client.__file__)
CLOSE_SESSION = [17]


class LossyClient(Client):
    """A client that, if `on_loss` is set, calls it and drops the next transaction result."""

    on_loss: Any = None

    def exchange(self, frame: list[Any]) -> Any:
        response = super().exchange(frame)
        if self.on_loss and response[0] == ANSWER and response[2][0] == TXN:  # a result has the tag of its request
            on_loss, self.on_loss = self.on_loss, None
            on_loss()
            raise TimeoutError("the response was lost")
        return response


def test_interrupt_closes_connection_to_discard_pending_response() -> None:
    with closing(Client("127.0.0.1:1")) as kv:
        kv.socket = connection = Mock(**{"makefile.side_effect": KeyboardInterrupt})
        with pytest.raises(KeyboardInterrupt):
            kv.get(b"cups")
        assert connection.close.called
        assert kv.socket is None


def test_client_is_short_and_self_contained() -> None:
    assert len(PATH.read_text().splitlines()) <= 100
    assert {name.partition(".")[0] for name in imports(PATH)} == {"msgpack", "socket", "sys", "time", "typing"}
    assert tiny_client.RETRYABLE | tiny_client.INCONCLUSIVE <= CODES


async def test_write_applies_once_despite_lost_response_and_leader_failure(tmp_path: Path) -> None:
    def run_client(cluster: Cluster, follower: str) -> None:
        with closing(LossyClient(follower)) as kv:
            kv.timeout_s = PATIENCE_S
            assert kv.put(b"cups", b"3") == 1  # the follower redirects to the leader
            (leader,) = (node.name for node in cluster.nodes.values() if node.client_address == kv.addresses[0])
            kv.on_loss = lambda: cluster.kill(leader)
            assert kv.txn([], [[ADD, b"cups", -1, 0]])
            assert not cluster.nodes[leader].running
            assert (kv.get(b"cups"), kv.get(b"plates")) == (b"2", None)

    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        follower = next(node.client_address for node in cluster.nodes.values() if node.name != leader)
        await asyncio.to_thread(run_client, cluster, follower)


async def test_client_handles_rejections_access_keys_and_session_expiry(tmp_path: Path) -> None:
    def run_client(address: str) -> None:
        with closing(Client(address, "ops", "x" * 32)) as impostor, pytest.raises(Error, match="unauthenticated"):
            impostor.get(b"my/cups")
        with closing(LossyClient(address, "ops", SECRET)) as kv:
            kv.timeout_s = PATIENCE_S
            with pytest.raises(Error, match="out_of_range"):
                kv.txn([], [[PUT, b"order", b""], [ADD, b"my/cups", -3, 0]])
            assert not kv.txn([[b"my/cups", 2, 0, 0]], [[PUT, b"order", b""]])
            assert kv.get(b"order") is None
            kv.write(CLOSE_SESSION)
            kv.on_loss = lambda: kv.write(CLOSE_SESSION)
            with pytest.raises(Error, match="outcome_unknown"):  # retrying in a new session could apply the write twice
                kv.txn([], [[ADD, b"my/cups", 10]])
            assert kv.get(b"my/cups") == b"12"

    async with running_cluster(tmp_path, admin_key=ADMIN_KEY) as cluster:
        arguments = (sys.executable, PATH, cluster.address, "ops", SECRET)
        process = await asyncio.create_subprocess_exec(*arguments, stdout=asyncio.subprocess.PIPE)
        assert (await process.communicate())[0] == b"b'2'\n"
        await asyncio.to_thread(run_client, cluster.address)
