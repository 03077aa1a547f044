"""Leader election: of all the processes that run this program, only the leader writes the time to the store.

    kvstore dev --nodes 3 --data-dir data      # prints a line to paste into the other terminals
    python examples/leader.py ada              # run each command in its own terminal
    python examples/leader.py grace
    kvstore watch clock/now

If you kill the leader, another process takes over within seconds. After Ctrl-C, it takes over immediately.
"""

from __future__ import annotations

import asyncio
import sys
import time
from contextlib import suppress

import kvstore

CLOCK = "clock/now"
LEASE_S = 3.0  # failover after a crash takes this long, plus a second or two


async def main(name: str) -> None:
    async with kvstore.connect() as kv, asyncio.TaskGroup() as tasks:
        tasks.create_task(print_leaders(kv))
        while True:
            try:
                await lead(kv, name)
            except kvstore.KvError as error:  # the store is unavailable, or leadership was lost
                print(f"{name}: {error}", file=sys.stderr)
                await asyncio.sleep(1.0)


async def lead(kv: kvstore.Client, name: str) -> None:
    """Wait to be elected, then write the time every second. Raise `ConditionFailed` once leadership is lost."""
    async with kv.election("clock").campaign(name, ttl_s=LEASE_S):
        while True:
            await kv.put(CLOCK, f"{time.strftime('%H:%M:%S')} by {name}")
            await asyncio.sleep(1.0)


async def print_leaders(kv: kvstore.Client) -> None:
    """Print the current leader and every change of leader."""
    async for leader in kv.election("clock").observe():
        print(f"{leader.text} leads" if leader is not None else "no leader", flush=True)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        asyncio.run(main(*sys.argv[1:]))
