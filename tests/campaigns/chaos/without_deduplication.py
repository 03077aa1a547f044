"""The `kvstore` command with a bug that a campaign must detect: retried requests are applied again."""

from __future__ import annotations

from kvstore.cli import main as command
from kvstore.protocol.codec import BatchItem
from kvstore.state.sessions import Session, Sessions

_admit = Sessions.admit


def _admit_uncached(self: Sessions, item: BatchItem, owner: int, enforce_share: bool) -> Session | bytes:
    session = self.by_id.get(item.session)
    if session is not None:
        session.responses.pop(item.seq, None)
    return _admit(self, item, owner, enforce_share)


if __name__ == "__main__":
    Sessions.admit = _admit_uncached  # type: ignore[method-assign]
    command.main()
