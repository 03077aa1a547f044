"""The `kvstore` command, whose node n3 starts Raft only after the others have had time to elect a leader."""

import asyncio
import sys

from kvstore.cli.main import run
from kvstore.raft.node import RaftNode

DELAY_S = 2.0
start_at_once = RaftNode.start


async def start_late(self: RaftNode) -> None:
    if self.config.name == "n3":
        await asyncio.sleep(DELAY_S)
    await start_at_once(self)


if __name__ == "__main__":
    RaftNode.start = start_late
    sys.exit(run())
