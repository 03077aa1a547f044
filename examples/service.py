"""A user service and an order service with aiohttp. It never oversells, and never repeats an order.

    kvstore dev --data-dir service.data    # three nodes; run the rest in other terminals
    export KVSTORE_URL=127.0.0.1:7421,127.0.0.1:7422,127.0.0.1:7423
    python examples/service.py 8080    # start more copies on other ports
    kvstore put '("stock", "cup")' 3
    curl localhost:8080/user --json '{"name": "Ada", "email": "ada@example.com"}'    # prints her ID
    curl localhost:8080/order -H 'Idempotency-Key: 1' --json '{"user": "ID", "product": "cup", "quantity": 2}'
    curl localhost:8080/user/ID/orders

It has no authentication, so it listens only on this machine.
"""

import sys
from dataclasses import dataclass
from typing import Annotated
from uuid import uuid4

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

import kvstore


@dataclass
class User:
    name: str
    email: Annotated[str, msgspec.Meta(max_length=254)]


@dataclass
class Order:
    user: str
    product: str
    quantity: Annotated[int, msgspec.Meta(ge=1, le=100)]


kv = kvstore.connect()
users = kv.collection("users", User, indexes={"email": kvstore.Unique("email")})
orders = kv.collection("orders", Order, indexes={"user": kvstore.Index("user")})
stock = kv.collection("stock", int)
routes = web.RouteTableDef()


def respond(value: object) -> web.Response:
    if value is None:
        raise web.HTTPNotFound()
    return web.json_response(msgspec.to_builtins(value))


@routes.post("/user")
async def add_user(request: web.Request) -> web.Response:
    user_id = uuid4().hex
    await users.put(user_id, msgspec.json.decode(await request.read(), type=User))
    return web.json_response({"id": user_id}, status=201)


@routes.get("/user/{id}")
async def get_user(request: web.Request) -> web.Response:
    return respond(await users.get(request.match_info["id"]))


@routes.get("/order/{id}")
async def get_order(request: web.Request) -> web.Response:
    return respond(await orders.get(request.match_info["id"]))


@routes.get("/user/{id}/orders")
async def list_orders(request: web.Request) -> web.Response:
    page = await orders.by("user").page(prefix=request.match_info["id"], cursor=request.query.get("cursor"))
    return respond({"orders": {item.key: item.value for item in page.records}, "cursor": page.cursor})


async def place(txn: kvstore.Transaction, order: Order) -> str:
    if await users.within(txn).get(order.user) is None:
        raise web.HTTPNotFound(text="There is no such user")
    order_id = uuid4().hex
    stock.within(txn).add(order.product, -order.quantity, min=0)  # never oversells
    orders.within(txn).put(order_id, order)
    return order_id


@routes.post("/order")
async def add_order(request: web.Request) -> web.Response:
    order = msgspec.json.decode(await request.read(), type=Order)
    if not (key := request.headers.get("Idempotency-Key")):
        raise web.HTTPBadRequest(text="Send an Idempotency-Key header")
    order_id = await kv.run_transaction(place, order, once=(order.user, key))  # never repeats
    return web.json_response({"id": order_id}, status=201)


@web.middleware
async def report_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        return await handler(request)
    except (kvstore.NotUnique, kvstore.OutOfRange) as error:
        raise web.HTTPConflict(text=error.code) from error
    except (kvstore.Conflict, kvstore.Unavailable, kvstore.OutcomeUnknown) as error:
        raise web.HTTPServiceUnavailable(text="Repeat the request, with the same key") from error
    except (kvstore.KeyReused, ValueError) as error:
        raise web.HTTPUnprocessableEntity(text=str(error)) from error


app = web.Application(middlewares=[report_errors])
app.add_routes(routes)

if __name__ == "__main__":
    web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]) if sys.argv[1:] else 8080)
