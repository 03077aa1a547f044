"""The two ways in which a request meets its client: the function that takes the answer, and the connection."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from kvstore.protocol import codec
from kvstore.shares import Caller, Usage
from kvstore.system.x509 import Certificate

Reply = Callable[[codec.ServerFrame], None]
"""Takes the only answer to a frame. It never raises, even if the client is gone: `apply` may be calling it."""


def holding(usage: Usage, caller: Caller, amount: int, reply: Reply) -> Reply:
    """Take `amount` of a pool, and return a `Reply` that gives it back."""
    usage.add(caller, amount)

    def give_back(answer: codec.ServerFrame) -> None:
        usage.add(caller, -amount)
        reply(answer)

    return give_back


class ClientConnection(Protocol):
    """The connection on which a request came. If the client reads slowly, further answers wait."""

    actor: int
    """The number of the client's access key (`state/access.py`), or 0 if it has not proved one."""

    @property
    def certificate(self) -> Certificate | None:
        """The client's certificate, which this node believes. None if the client showed none."""

    @property
    def congested(self) -> bool:
        """True while the client has left too many bytes unread."""

    def postpone(self, work: Callable[[], object]) -> None:
        """Run `work` when there is room. If the connection closes before, `work` never runs."""

    def push(self, frame: codec.SentFrame) -> None:
        """Send a frame that is not an answer, such as the events of a watch. Calls nothing back."""
