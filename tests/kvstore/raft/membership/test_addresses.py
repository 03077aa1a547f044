"""Nodes that restart at new addresses: all together, one at a time, or with their addresses swapped."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Mapping

import msgspec
import pytest

from kvstore.protocol.errors import StartupError
from kvstore.raft.model.members import Configuration
from tests.kvstore.raft.cluster import Cluster, three_node_cluster
from tests.support.fakes.network import run

OLD_ADDRESSES = {name: f"{name}:1" for name in "abc"}
NEW_ADDRESSES = {name: f"{name}:2" for name in "abc"}
SWAPPED_ADDRESSES = {"a": "b:1", "b": "c:1", "c": "a:1"}


def start_cluster() -> Cluster:
    """Start a, b and c at their old addresses, and wait until their node ids are recorded."""
    cluster = three_node_cluster()
    cluster.elect()
    cluster.until(lambda: all(member.node_id for node in cluster.nodes.values() for member in node.members))
    cluster.commit("before")
    return cluster


def peers_option(cluster: Cluster, addresses: Mapping[str, str]) -> Configuration:
    """Return the configuration that `--peers` would specify for these addresses."""
    return Configuration.of(
        msgspec.structs.replace(member, peer_address=addresses[member.name]) for member in cluster.members.members
    )


def restart(cluster: Cluster, addresses: Mapping[str, str], peers: Mapping[str, str], names: str = "abc") -> None:
    for name in names:
        cluster.crash(name)
    cluster.time.advance(1.0)
    cluster.start(*names, members=peers_option(cluster, peers), addresses=addresses)


def recorded_addresses(cluster: Cluster) -> list[dict[str, str]]:
    return [{member.name: member.peer_address for member in node.members} for node in cluster.nodes.values()]


@pytest.mark.parametrize("addresses", [NEW_ADDRESSES, SWAPPED_ADDRESSES])
def test_all_nodes_can_move_together_and_restart_with_stale_peers(addresses: Mapping[str, str]) -> None:
    cluster = start_cluster()
    restart(cluster, addresses, peers=addresses)
    cluster.elect()
    cluster.until(lambda: recorded_addresses(cluster) == [addresses] * 3)
    cluster.commit("moved")
    restart(cluster, addresses, peers=OLD_ADDRESSES)  # `--peers` is now out of date
    cluster.elect()
    cluster.commit("again")
    assert [cluster.machine(name).payloads for name in "abc"] == [[b"before", b"moved", b"again"]] * 3


def test_node_with_stale_peers_option_is_reached_by_others() -> None:
    cluster = start_cluster()
    for name in "abc":
        cluster.crash(name)
    cluster.start("c", members=peers_option(cluster, OLD_ADDRESSES), addresses=NEW_ADDRESSES)
    cluster.start("a", "b", members=peers_option(cluster, NEW_ADDRESSES), addresses=NEW_ADDRESSES)
    cluster.elect()
    cluster.until(lambda: recorded_addresses(cluster) == [NEW_ADDRESSES] * 3)


def test_nodes_can_move_one_at_a_time_without_updating_peers() -> None:
    cluster = start_cluster()
    addresses = dict(OLD_ADDRESSES)
    for name in "abc":
        addresses[name] = NEW_ADDRESSES[name]
        restart(cluster, addresses, peers=OLD_ADDRESSES, names=name)
        cluster.elect()
        cluster.until(lambda: recorded_addresses(cluster) == [addresses] * 3)


def test_unreachable_peers_option_does_not_stall_election() -> None:
    cluster = start_cluster()
    restart(cluster, OLD_ADDRESSES, peers={name: f"nowhere-{name}:1" for name in "abc"})
    started_at = cluster.time.monotonic()
    cluster.elect()
    assert cluster.time.monotonic() - started_at < 5.0
    assert recorded_addresses(cluster) == [OLD_ADDRESSES] * 3


def test_copy_of_running_node_is_refused_without_disturbing_its_cluster() -> None:
    cluster = start_cluster()
    cluster.time.advance(1.0)
    cluster.files["copy"] = copy.deepcopy(cluster.files["a"])
    streams = set(cluster.network.streams)
    for _ in range(2):
        with pytest.raises(StartupError, match="a is already running at a:1") as caught:
            cluster.start("copy", member_name="a", addresses={"copy": "copy:1"})
        assert caught.value.code == "duplicate_node"
        del cluster.nodes["copy"]
    cluster.commit("after")
    assert "copy:1" not in cluster.network.host_by_address, "the copy should never listen"
    assert set(cluster.network.streams) == streams
    assert recorded_addresses(cluster) == [OLD_ADDRESSES] * 3


@pytest.mark.parametrize("occupant", ["silent program", "unreachable host", "other cluster"])
def test_node_moves_whatever_else_is_at_its_recorded_address(occupant: str) -> None:
    cluster = start_cluster()
    cluster.crash("a")
    if occupant == "other cluster":
        other = Cluster("a")
        other.time = cluster.time
        other.network = cluster.network
        other.cluster_id = "other"
        other.start("a")
    else:
        run(cluster.network.host("occupant").listen("a:1", asyncio.Protocol))
    if occupant == "unreachable host":
        cluster.network.cut("a", "occupant")
    cluster.start("a", addresses=NEW_ADDRESSES)
    cluster.until(lambda: recorded_addresses(cluster) == [OLD_ADDRESSES | {"a": "a:2"}] * 3)
