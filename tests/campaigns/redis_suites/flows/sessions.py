"""Web applications that keep their users and sessions in Redis."""

from __future__ import annotations

import asyncio

from tests.campaigns.redis_suites.flows import Target, flow


@flow("flask")
def flask(target: Target) -> None:
    from flask import Flask, request
    from redis import Redis

    app = Flask("users")
    redis = Redis(port=target.port, db=target.database, decode_responses=True)

    @app.post("/users/<name>")
    def register(name: str) -> str:
        redis.hset(f"user:{name}", mapping=dict(request.form))
        return name

    @app.get("/users/<name>")
    def user(name: str) -> dict[str, str]:
        return dict(redis.hgetall(f"user:{name}"))

    client = app.test_client()
    for name in target.rounds():
        client.post(f"/users/{name}", data={"mail": "ada@example.com"})
        assert client.get(f"/users/{name}").json == {"mail": "ada@example.com"}


@flow("flask-session")
def flask_session(target: Target) -> None:
    from flask import Flask, session
    from flask_session import Session
    from redis import Redis

    app = Flask("shop")
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=Redis(port=target.port, db=target.database))
    Session(app)

    @app.get("/")
    def page() -> str:
        session["pages"] = session.get("pages", 0) + 1
        return str(session["pages"])

    @app.get("/leave")
    def leave() -> str:
        session.clear()
        return ""

    client = app.test_client()
    for _ in target.rounds():
        assert [client.get("/").text for _ in range(3)] == ["1", "2", "3"]
        client.get("/leave")


@flow("aiohttp-session")
def aiohttp_session(target: Target) -> None:
    from aiohttp import web
    from aiohttp.test_utils import TestClient, TestServer
    from aiohttp_session import get_session, setup
    from aiohttp_session.redis_storage import RedisStorage
    from redis.asyncio import Redis

    async def page(request: web.Request) -> web.Response:
        session = await get_session(request)
        session["pages"] = session.get("pages", 0) + 1
        return web.Response(text=str(session["pages"]))

    async def run() -> None:
        redis = Redis(port=target.port, db=target.database)
        app = web.Application()
        setup(app, RedisStorage(redis, max_age=60))
        app.router.add_get("/", page)
        async with TestClient(TestServer(app)) as client:
            for _ in target.rounds():
                client.session.cookie_jar.clear()
                assert [await (await client.get("/")).text() for _ in range(3)] == ["1", "2", "3"]
        await redis.aclose()

    asyncio.run(run())


@flow("python-socketio")
def socketio(target: Target) -> None:
    """Send an event from one server to the clients of another."""
    from threading import Event

    from socketio import RedisManager, Server

    class RecordingManager(RedisManager):  # type: ignore[misc]
        def _handle_emit(self, message: dict[str, object]) -> None:
            received[message["event"]].set()

    received: dict[object, Event] = {}
    server = Server(client_manager=RecordingManager(target.url), async_mode="threading")
    server.manager.initialize()
    emitter = RedisManager(target.url, write_only=True)
    for name in target.rounds():
        received[name] = Event()
        while not received[name].wait(0.5):  # the server may not have subscribed yet
            emitter.emit(name, {"price": 7}, room="everybody")
