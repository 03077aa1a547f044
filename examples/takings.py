"""A third service: it follows the shop's orders, and keeps sums of its own. Each event counts exactly once.

    EVENTS_TOKEN=kvsub_… python examples/takings.py http://127.0.0.1:8002 8010
    curl localhost:8010

An admin makes the token (docs/shop/events.md). The sums are in the folder takings.data. One transaction changes them
and moves the cursor. So you can kill this program at any moment: it goes on where it was.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections import Counter

import aiohttp
from aiohttp import web

import kvstore

CURSOR, SUMS = "cursor", "sums"
QUERY = {"type": "order.placed,refund.succeeded"}


async def take_page(kv: kvstore.Client, orders: aiohttp.ClientSession) -> bool:
    """Count the next page of events. Return whether more are waiting."""
    cursor = await kv.get(CURSOR)
    after = {"starting_after": cursor.text} if cursor else {}
    async with orders.get("/v1/events", params=QUERY | after) as response:
        if response.status in (401, 403, 410):  # a person has to decide: the token is gone, or events are
            raise RuntimeError((await response.json(content_type=None))["detail"])
        response.raise_for_status()
        page = await response.json()
    sums: Counter[str] = Counter()
    for event in page["data"]:
        data = event["data"]
        if event["type"] == "order.placed":
            sums.update({"orders": 1, f"ordered {data['currency']}": data["total"]})
        elif event["type"] == "refund.succeeded":
            sums[f"refunded {data['currency']}"] += data["amount"]
        else:  # event.unreadable: the sums may lack something
            sums["unreadable events"] += 1
    if page["next_cursor"] != after.get("starting_after"):
        adds = [kv.collection(SUMS, int).add_op(name, amount) for name, amount in sums.items()]
        # If another copy of this program has counted the page meanwhile, the comparison fails.
        unchanged = kvstore.unchanged(CURSOR, cursor.mod_revision if cursor else 0)
        await kv.txn([unchanged], [*adds, kvstore.Put(CURSOR, page["next_cursor"])])
    return bool(page["has_more"])


async def read_sums(kv: kvstore.Client) -> dict[str, int]:
    """Return all sums. Money is in minor units."""
    return {str(item.key): item.value async for item in kv.collection(SUMS, int).scan()}


async def main(orders_url: str, port: int) -> None:
    headers, timeout = {"Authorization": f"Bearer {os.environ['EVENTS_TOKEN']}"}, aiohttp.ClientTimeout(total=30)
    orders = aiohttp.ClientSession(orders_url, headers=headers, timeout=timeout)
    async with orders, kvstore.open_embedded("takings.data") as kv:

        async def show(_: web.BaseRequest) -> web.Response:
            return web.json_response(await read_sums(kv))

        async with await asyncio.get_running_loop().create_server(web.Server(show), "127.0.0.1", port):
            while True:
                try:
                    if await take_page(kv, orders):
                        continue
                except (aiohttp.ClientError, TimeoutError) as error:
                    print(f"the order service does not respond: {error}", file=sys.stderr)
                await asyncio.sleep(1)


if __name__ == "__main__":
    if len(sys.argv) != 3 or not sys.argv[2].isdecimal() or not os.environ.get("EVENTS_TOKEN"):
        sys.exit(__doc__)
    asyncio.run(main(sys.argv[1], int(sys.argv[2])))
