"""A URL shortener with FastAPI. Links count their visits and can expire.

    uvicorn --app-dir examples links:app
    curl -X PUT localhost:8000/links/py --json '{"url": "https://www.python.org/", "days": 30}'
    curl -i localhost:8000/py
    curl localhost:8000/links

Data is stored in the links.data directory, which only one process can open at a time. To run several processes, start a
cluster and set KVSTORE_URL.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse, RedirectResponse

import kvstore

PAGE_SIZE = 50


@dataclass
class Link:
    url: str
    days: int | None = None


kv = kvstore.connect() if "KVSTORE_URL" in os.environ else kvstore.open_embedded("links.data")
links = kv.collection("links", Link)
visits = kv.collection("visits", int)


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with kv:
        yield


app = FastAPI(lifespan=lifespan)


@app.put("/links/{name}")
async def create_link(name: str, link: Link) -> Link:
    """Create a link. The request is idempotent, so it is safe to retry."""
    if link.days is not None and not 1 <= link.days <= 3650:
        raise HTTPException(422, "days must be between 1 and 3650.")
    ttl = link.days * 24 * 3600 if link.days else None
    created = await kv.txn(
        compare=[links.absent(name)],
        success=[links.put_op(name, link, ttl=ttl), visits.put_op(name, 0, ttl=ttl)],
    )
    if not created and await links.get(name) != link:
        raise HTTPException(409, "This name is already taken.")
    return link


@app.get("/links")
async def list_links(cursor: str | None = None) -> dict[str, object]:
    """Return a page of links. Pass its `next` value as `?cursor=` to get the following page."""
    try:
        page = await links.page(limit=PAGE_SIZE, cursor=cursor)
    except ValueError:
        raise HTTPException(400, "Invalid cursor.") from None
    return {"links": {item.key: item.value for item in page.records}, "next": page.cursor}


@app.get("/{name}")
async def visit(name: str) -> RedirectResponse:
    link = await links.get(name)
    if link is None:
        raise HTTPException(404, "Link not found.")
    # The link may have just expired. The condition avoids recreating its counter without a TTL.
    await kv.txn(compare=[visits.present(name)], success=[visits.add_op(name, 1)])
    return RedirectResponse(link.url)


@app.exception_handler(kvstore.OutcomeUnknown)
@app.exception_handler(kvstore.Unavailable)
async def handle_outage(_: Request, error: Exception) -> JSONResponse:
    return JSONResponse({"detail": "The store did not respond. Retry the request."}, 503, {"Retry-After": "1"})
