"""A cluster that starts with one node, and whose nodes take their addresses from a small pool.

Clients know the whole pool. It stands in for the operator, who updates their URLs whenever a node joins or moves.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from random import Random
from typing import NamedTuple

from bench.rig.cluster import Main, NodeProcess, free_ports
from tests.campaigns.chaos.cluster import ProxiedCluster, ports_of

NODES_MAX = 5
# One more than the largest cluster needs, so that a node can always move, and addresses are soon reused.
_SITE_COUNT = NODES_MAX + 1


class _Site(NamedTuple):
    """The ports on which a node listens, and those of the proxy, which it advertises. The peer port comes first."""

    ports: tuple[int, int]
    listeners: tuple[int, int]


class ChangingCluster(ProxiedCluster):
    def __init__(self, path: Path, counts: Counter[str], *, main: Main, arguments: tuple[str, ...]) -> None:
        super().__init__(path, 1, main=main, arguments=arguments)
        self.counts = counts
        """The campaign's counts, to which procedures add what they have covered."""
        self.sole_voters = set(self.nodes)
        """The nodes that have been the only voter, until another node takes their name."""
        (founder,) = self.nodes.values()
        self._sites = [_Site(ports_of(founder), self._listeners[founder.name])]

    async def __aenter__(self) -> ChangingCluster:
        await super().__aenter__()
        while len(self._sites) < _SITE_COUNT:
            peer, client, peer_listener, client_listener = free_ports(4)
            site = _Site((peer, client), (peer_listener, client_listener))
            await self._open_ports("any node", site.listeners, site.ports)  # only network faults need the real name
            self._sites.append(site)
        return self

    @property
    def endpoints(self) -> str:
        return ",".join(f"127.0.0.1:{site.listeners[1]}" for site in self._sites)

    def running_addresses(self) -> dict[str, str]:
        """Return the advertised client address of each running node, by name."""
        return {name: self._listener_addresses(name)[1] for name, node in self.nodes.items() if node.running}

    def place(self, name: str, rng: Random) -> None:
        """Give a new or stopped node addresses that no node has now."""
        occupied = {self._listeners[other] for other in self.nodes}
        site = rng.choice([site for site in self._sites if site.listeners not in occupied])
        self.nodes[name] = NodeProcess(name, self.path, *site.ports)
        self._listeners[name] = site.listeners

    def serve(self, name: str, *options: str) -> None:
        """Start a node as the runbooks do after its first start, without the token and the initial `--peers`."""
        self.initialised.add(name)
        self.nodes[name].run(self._main, [*self.serve_arguments(name), *options], {"KVSTORE_CLUSTER_TOKEN": ""})

    def discard(self, name: str) -> None:
        """Delete a stopped node's data, and release its name and addresses."""
        self.check_never_diverged()  # the final check reads only the logs of the remaining nodes
        self.wipe(name)
        self.forget(name)
        if len(self.nodes) == 1:
            self.sole_voters.update(self.nodes)
