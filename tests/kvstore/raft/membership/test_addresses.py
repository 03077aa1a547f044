"""Nodes that restart at new addresses: all together, one at a time, or with their addresses swapped."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
import pytest

from kvstore.raft.model.members import Configuration
from tests.kvstore.raft.cluster import Cluster

OLD = {name: f"{name}:1" for name in "abc"}
NEW = {name: f"{name}:2" for name in "abc"}
SWAPPED = {"a": "b:1", "b": "c:1", "c": "a:1"}


def begun() -> Cluster:
    """Start a, b and c at their old addresses, and wait until their node ids are recorded."""
    cluster = Cluster()
    cluster.start("a", "b", "c")
    cluster.elect()
    cluster.until(lambda: all(member.node_id for node in cluster.nodes.values() for member in node.members))
    cluster.commit("before")
    return cluster


def told(cluster: Cluster, addresses: Mapping[str, str]) -> Configuration:
    """Return the configuration that `--peers` would specify for these addresses."""
    return Configuration.of(
        msgspec.structs.replace(member, peer_address=addresses[member.name]) for member in cluster.members.members
    )


def restart(cluster: Cluster, addresses: Mapping[str, str], peers: Mapping[str, str], names: str = "abc") -> None:
    for name in names:
        cluster.crash(name)
    cluster.time.advance(1.0)
    cluster.start(*names, members=told(cluster, peers), addresses=addresses)


def recorded(cluster: Cluster) -> list[dict[str, str]]:
    """Return the addresses in each node's configuration."""
    return [{member.name: member.peer_address for member in node.members} for node in cluster.nodes.values()]


@pytest.mark.parametrize("addresses", [NEW, SWAPPED])
def test_all_nodes_can_move_at_once_and_old_peers_options_do_no_harm(addresses: Mapping[str, str]) -> None:
    cluster = begun()
    restart(cluster, addresses, peers=addresses)
    cluster.elect()
    cluster.until(lambda: recorded(cluster) == [addresses] * 3)
    cluster.commit("moved")
    restart(cluster, addresses, peers=OLD)  # `--peers` is now out of date
    cluster.elect()
    cluster.commit("again")
    assert [cluster.machine(name).payloads for name in "abc"] == [[b"before", b"moved", b"again"]] * 3


def test_a_node_with_old_peers_options_is_found_by_the_others() -> None:
    cluster = begun()
    for name in "abc":
        cluster.crash(name)
    cluster.start("c", members=told(cluster, OLD), addresses=NEW)
    cluster.start("a", "b", members=told(cluster, NEW), addresses=NEW)
    cluster.elect()
    cluster.until(lambda: recorded(cluster) == [NEW] * 3)


def test_nodes_can_move_one_after_the_other_without_new_options() -> None:
    cluster = begun()
    addresses = dict(OLD)
    for name in "abc":
        addresses[name] = NEW[name]
        restart(cluster, addresses, peers=OLD, names=name)
        cluster.elect()
        cluster.until(lambda: recorded(cluster) == [addresses] * 3)


def test_an_old_address_without_a_response_causes_no_long_delay() -> None:
    cluster = begun()
    restart(cluster, OLD, peers={name: f"nowhere-{name}:1" for name in "abc"})
    began_s = cluster.time.monotonic()
    cluster.elect()
    assert cluster.time.monotonic() - began_s < 5.0
    assert recorded(cluster) == [OLD] * 3
