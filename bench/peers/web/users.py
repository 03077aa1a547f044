"""A user service with Flask and Redis: `GET /user/{id}`, with the same guarantees as ours.

A read is one round trip to Redis. `BENCH_REDIS` is the path of its socket. gunicorn runs two processes of this.
"""

from __future__ import annotations

import os
from typing import Any

import msgspec
from flask import Flask, Response, request
from redis import Redis

from bench.peers.web.tokens import Caller, Refused, TokenCheck
from services.shared.auth.tokens import Audience

SOCKET = "BENCH_REDIS"
SIGNING_KEYS = "signing-keys"  # a hash: key id -> public key
ENDED_SESSIONS = "ended-sessions"  # a set
_encode = msgspec.json.Encoder().encode


def create_app() -> Flask:
    # `Any`, because the types of redis-py cover the responses for all of its settings.
    redis: Any = Redis(unix_socket_path=os.environ[SOCKET])
    app = Flask(__name__)
    check = TokenCheck(audience=Audience.USERS)

    def caller() -> Caller:
        if check.is_stale():
            keys = {kid.decode(): key for kid, key in redis.hgetall(SIGNING_KEYS).items()}
            check.learn(keys, {session.decode() for session in redis.smembers(ENDED_SESSIONS)})
        return check.caller(request.headers.get("Authorization"))

    @app.get("/readyz")
    def readyz() -> Response:
        return Response(status=200 if redis.ping() else 503)

    @app.get("/user/<int:user_id>")
    def read_user(user_id: int) -> Response:
        try:
            asking = caller()
        except Refused as refusal:
            return _problem(401, str(refusal))
        if asking.user_id != user_id and asking.role == "customer":
            return _problem(404, "not_found")
        name, age, version = redis.hmget(f"user:{user_id}", "name", "age", "version")
        if name is None:
            return _problem(404, "not_found")
        tag = f'"{version.decode()}"'
        headers = {"ETag": tag, "Cache-Control": "private, no-cache"}
        known = request.headers.get("If-None-Match")
        if known is not None and tag in [part.strip().removeprefix("W/") for part in known.split(",")]:
            return Response(status=304, headers=headers)
        body = _encode({"id": user_id, "name": name.decode(), "age": int(age)})
        return Response(body, headers=headers, mimetype="application/json")

    return app


def _problem(status: int, code: str) -> Response:
    body = _encode({"type": f"/problems/{code}", "status": status, "code": code})
    return Response(body, status, mimetype="application/problem+json")
