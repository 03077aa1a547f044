"""A ticket sale with Flask. It never oversells, and orders are idempotent.

    flask --app examples/tickets.py run
    curl -X PUT localhost:5000/orders/A17 -d buyer=Ada
    curl localhost:5000/orders

Data is stored in the tickets.data directory, which only one process can open at a time. To sell from several processes,
start a cluster and set KVSTORE_URL.
"""

from __future__ import annotations

import os

from flask import Flask, request
from flask.typing import ResponseReturnValue

import kvstore

TICKETS = 100
PAGE_SIZE = 20
SOLD = "tickets/sold"


def create_app(store: kvstore.SyncClient | None = None) -> Flask:
    """Create the application. Tests can pass their own store."""
    kv = store if store is not None else open_store()
    buyers = kv.collection("buyers", str)  # by order number
    app = Flask(__name__)

    @app.put("/orders/<number>")
    def buy(number: str) -> ResponseReturnValue:
        """Sell one ticket. The buyer chooses the order number, which makes retries safe."""
        buyer = request.form["buyer"]
        try:
            sale = kv.txn(
                compare=[buyers.absent(number)],
                success=[kvstore.Add(SOLD, 1, max=TICKETS), buyers.put_op(number, buyer)],
            )
        except kvstore.OutOfRange:
            return {"problem": "Tickets are sold out."}, 409
        if sale:
            return {"number": number, "buyer": buyer}, 201
        if buyers.get(number) != buyer:
            return {"problem": "This order number is already taken."}, 409
        return {"number": number, "buyer": buyer}, 200

    @app.get("/orders")
    def orders() -> ResponseReturnValue:
        """Return a page of orders. Pass its `next` value as `?cursor=` to get the following page."""
        try:
            page = buyers.page(limit=PAGE_SIZE, cursor=request.args.get("cursor"))
        except ValueError:
            return {"problem": "Invalid cursor."}, 400
        return {"orders": [{"number": item.key, "buyer": item.value} for item in page.records], "next": page.cursor}

    @app.errorhandler(kvstore.OutcomeUnknown)
    @app.errorhandler(kvstore.Unavailable)
    def handle_outage(error: kvstore.KvError) -> ResponseReturnValue:
        app.logger.warning("%s", error)
        return {"problem": "The store did not respond. Retry the same order."}, 503, {"Retry-After": "1"}

    return app


def open_store() -> kvstore.SyncClient:
    """Connect to the cluster at KVSTORE_URL, or open an embedded store if it is not set."""
    if "KVSTORE_URL" in os.environ:
        return kvstore.connect_sync()
    return kvstore.open_embedded_sync("tickets.data")
