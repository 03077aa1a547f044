"""A ticket sale with Flask. It never sells more tickets than there are, and an order that is sent twice counts once.

    flask --app examples/tickets.py run
    curl -X PUT localhost:5000/orders/A17 -d buyer=Ada
    curl localhost:5000/orders

The data is in the folder tickets.data, which one process at a time can open. To sell from several processes, start a
cluster and set KVSTORE_URL.
"""

from __future__ import annotations

import os

from flask import Flask, request
from flask.typing import ResponseReturnValue

import kvstore

TICKETS = 100
PAGE = 20  # orders
SOLD = "tickets/sold"


def create_app(store: kvstore.SyncClient | None = None) -> Flask:
    """Return the application. A test passes a store of its own."""
    kv = store if store is not None else open_store()
    buyers = kv.collection("buyers", str)  # by the number of the order
    app = Flask(__name__)

    @app.put("/orders/<number>")
    def buy(number: str) -> ResponseReturnValue:
        """Sell one ticket. The buyer chooses the order's number, and retries if no response comes."""
        buyer = request.form["buyer"]
        try:
            sale = kv.txn(
                compare=[buyers.absent(number)],
                success=[kvstore.Add(SOLD, 1, max=TICKETS), buyers.put_op(number, buyer)],
            )
        except kvstore.OutOfRange:
            return {"problem": "All tickets are sold."}, 409
        if sale:
            return {"number": number, "buyer": buyer}, 201
        if buyers.get(number) != buyer:
            return {"problem": "Somebody else has an order with this number."}, 409
        return {"number": number, "buyer": buyer}, 200

    @app.get("/orders")
    def orders() -> ResponseReturnValue:
        """List a page of orders. `?cursor=…` with the `next` of a page gives the page after it."""
        try:
            page = buyers.page(limit=PAGE, cursor=request.args.get("cursor"))
        except ValueError:
            return {"problem": "This is not the cursor of a page."}, 400
        return {"orders": [{"number": item.key, "buyer": item.value} for item in page.records], "next": page.cursor}

    @app.errorhandler(kvstore.OutcomeUnknown)
    @app.errorhandler(kvstore.Unavailable)
    def try_again(error: kvstore.KvError) -> ResponseReturnValue:
        app.logger.warning("%s", error)
        return {"problem": "The store did not respond. Retry the same order."}, 503, {"Retry-After": "1"}

    return app


def open_store() -> kvstore.SyncClient:
    """Return a client of the cluster that KVSTORE_URL names, or otherwise of a store in this process."""
    if "KVSTORE_URL" in os.environ:
        return kvstore.connect_sync()
    return kvstore.open_embedded_sync("tickets.data")
