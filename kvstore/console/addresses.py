"""Where the console looks for the nodes, whose addresses change as members join and leave.

Nothing is sent to the address that a former member advertised, because whoever listens there next would receive
visitors' secrets.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from kvstore.client.transport.connection import ConnectionEvents, TcpConnector
from kvstore.client.transport.tls import ClientTls
from kvstore.protocol.errors import KvError
from kvstore.protocol.model import NodeStatus


class AddressBook:
    """The `configured` addresses, and those of the latest known members.

    `read_members` returns the members' addresses from a source that needs no access key, or raises `KvError`. Without
    it, the members are learned from the nodes.
    """

    def __init__(self, configured: Sequence[str], read_members: Callable[[], Sequence[str]] | None) -> None:
        self._configured = configured
        self._read_members = read_members
        self._members: Sequence[str] = ()
        self.departed: set[str] = set()

    def current(self) -> list[str]:
        """Return the addresses for a new client. Raises `KvError`."""
        if self._read_members is not None:
            try:
                self._set_members(self._read_members())
            except KvError:
                self._set_members(())
                raise
            return list(self._members)
        # Prefer the configured addresses while they suffice, because they may be tunnels or load balancers.
        addresses = dict.fromkeys((*self._configured, *(self._members if self.departed else ())))
        return [address for address in addresses if address not in self.departed]

    def learn(self, status: NodeStatus) -> None:
        """Record the members in a node's status, unless they may be out of date."""
        members = [member.client_address for member in status.members if member.client_address]
        if members and status.leader and not status.behind and self._read_members is None:
            self._set_members(members)

    def _set_members(self, members: Sequence[str]) -> None:
        self.departed = self.departed.union(self._members).difference(members)
        self._members = members


class MemberConnector(TcpConnector):
    """Does not connect to former members, which a client would otherwise retry for as long as it exists."""

    def __init__(self, book: AddressBook, next_id: Callable[[], int], tls: ClientTls | None) -> None:
        super().__init__(asyncio.get_running_loop(), next_id, tls)
        self._book = book

    def connect(self, address: str, events: ConnectionEvents) -> None:
        if address in self._book.departed:
            self._loop.call_soon(events.on_failed, f"the node at {address} is gone")
        else:
            super().connect(address, events)
