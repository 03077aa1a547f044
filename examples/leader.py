"""A leader election. Of all processes that run this program, one leads, and writes the time into the store.

    kvstore dev --nodes 3 --data-dir data      # in a terminal of its own; it prints a line to paste into the others
    python examples/leader.py ada              # each in a terminal of its own
    python examples/leader.py grace
    kvstore watch clock/now

Kill the leader, and another one goes on within seconds. Press Ctrl-C, and it goes on at once.
"""

from __future__ import annotations

import asyncio
import sys
import time
from contextlib import suppress

import kvstore

CLOCK = "clock/now"
TERM_S = 3.0  # the others wait this long for a leader that died, and a second or two more


async def main(name: str) -> None:
    async with kvstore.connect() as kv, asyncio.TaskGroup() as tasks:
        tasks.create_task(show(kv))
        while True:
            try:
                await lead(kv, name)
            except kvstore.KvError as error:  # the store is unavailable, or this process was for too long
                print(f"{name}: {error}", file=sys.stderr)
                await asyncio.sleep(1.0)


async def lead(kv: kvstore.Client, name: str) -> None:
    """Wait until nobody else leads. Then tick until somebody else does."""
    async with kv.election("clock").campaign(name, ttl_s=TERM_S) as term:
        while True:
            now = f"{time.strftime('%H:%M:%S')} by {name}"
            # A leader that was paused may have lost the election without knowing it. Then this changes nothing.
            if not await kv.txn(compare=[term.held], success=[kvstore.Put(CLOCK, now)]):
                return
            await asyncio.sleep(1.0)


async def show(kv: kvstore.Client) -> None:
    """Print who leads, now and after each change."""
    async for leader in kv.election("clock").observe():
        print(f"{leader.text} leads" if leader is not None else "nobody leads", flush=True)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        asyncio.run(main(*sys.argv[1:]))
