"""Two versions of a user service. Usage: `python -m tests.cluster.programs.user_service old|new ENDPOINTS PORT`."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace

from aiohttp import web

import kvstore
from bench.rig.patience import PATIENCE_S


@dataclass
class User:
    visits: int = 0


@dataclass
class NewUser(User):
    new_visits: int = 0


def visited(user: User) -> User:
    user = replace(user, visits=user.visits + 1)
    return replace(user, new_visits=user.new_visits + 1) if isinstance(user, NewUser) else user


def create_app(kind: type[User], endpoints: str) -> web.Application:
    kv = kvstore.connect(endpoints, timeout_s=PATIENCE_S)
    users = kv.collection("users", kind)

    async def visit_in_transaction(request: web.Request) -> web.Response:
        async def visit(txn: kvstore.Transaction) -> None:
            name = request.match_info["name"]
            users.within(txn).put(name, visited(await users.within(txn).get(name, kind())))

        await kv.run_transaction(visit)
        return web.Response()

    async def visit_plainly(request: web.Request) -> web.Response:
        name = request.match_info["name"]
        await users.put(name, visited(await users.get(name, kind())))
        return web.Response()

    async def open_client(_app: web.Application) -> AsyncIterator[None]:
        async with kv:
            yield

    app = web.Application()
    app.cleanup_ctx.append(open_client)
    app.add_routes([web.post("/transaction/{name}", visit_in_transaction), web.post("/plain/{name}", visit_plainly)])
    return app


if __name__ == "__main__":
    version, endpoints, port = sys.argv[1:]
    web.run_app(create_app(NewUser if version == "new" else User, endpoints), host="127.0.0.1", port=int(port))
