"""An ordinary Flask application that serves users and orders from Redis hashes. It runs unchanged on `kvstore redis`.

    kvstore dev --data-dir cluster
    kvstore redis
    flask --app examples/plain_redis.py run
    redis-cli HSET user:1 name Ada
    curl localhost:5000/user/1

If a node dies, requests wait a few seconds for the failover, but do not fail.
"""

from __future__ import annotations

import os

from flask import Flask, jsonify
from flask.typing import ResponseReturnValue
from redis import Redis

app = Flask(__name__)
redis = Redis(
    port=int(os.environ.get("REDIS_PORT", "6379")),
    username=os.environ.get("REDIS_USERNAME"),
    password=os.environ.get("REDIS_PASSWORD"),
    decode_responses=True,
)


@app.get("/user/<number>")
def user(number: str) -> ResponseReturnValue:
    return hash_response(f"user:{number}")


@app.get("/order/<number>")
def order(number: str) -> ResponseReturnValue:
    return hash_response(f"order:{number}")


def hash_response(key: str) -> ResponseReturnValue:
    """Return a hash as JSON, or a 404 if it does not exist."""
    fields = redis.hgetall(key)
    return jsonify(fields) if fields else ({"problem": f"There is no {key}."}, 404)
