"""A connection to the source or the target of an import."""

from __future__ import annotations

import re
import weakref
from typing import Any
from urllib.parse import urlsplit

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from kvstore.redis.importer.pages import Command

_REPLY_TIMEOUT_S = 30.0
NO_SUCH_DATABASE = "DB index is out of range"


class Server:
    """A connection to one database on the source or target server."""

    def __init__(self, url: str, database: int = 0) -> None:
        """Create the client. A database in the URL overrides `database`. Raises `ValueError` for a malformed URL."""
        parts = urlsplit(url)
        self._address = parts.netloc.rpartition("@")[2] or parts.path or "localhost"  # without credentials
        self._client = redis.Redis.from_url(
            url,
            db=database,
            protocol=2,  # Redis 5 does not support RESP3
            retry=Retry(NoBackoff(), 0),  # `Transfer` decides what is safe to retry
            socket_timeout=_REPLY_TIMEOUT_S,
        )
        # A failed reply's traceback puts this object in a cycle, whose socket could be collected while still open.
        weakref.finalize(self, self._client.close)
        # The callbacks would lose score precision and drop repeated fields from stream entries.
        self._client.response_callbacks.clear()

    def execute_many(self, *commands: Command) -> list[Any]:
        """Pipeline the commands and return their replies. A failed command's reply is its exception.

        Raises `redis.ConnectionError` or `redis.TimeoutError` if only some commands may have run, and
        `redis.OutOfMemoryError` if the server is full.
        """
        if not commands:
            return []
        try:
            with self._client.pipeline(transaction=False) as pipeline:
                for command in commands:
                    pipeline.execute_command(*command)  # type: ignore[no-untyped-call]
                replies = pipeline.execute(raise_on_error=False)
            for reply in replies:
                if isinstance(reply, redis.OutOfMemoryError):
                    raise reply
                if isinstance(reply, redis.ResponseError) and str(reply).startswith(("outcome unknown", "not run")):
                    raise redis.ConnectionError(str(reply))
        except redis.RedisError as error:
            error.add_note(self._address)
            if str(error) == NO_SUCH_DATABASE:  # SELECT failed on connecting, which fails every command
                return [error] * len(commands)
            raise
        return replies

    def execute_one(self, command: Command) -> Any:
        (reply,) = self.execute_many(command)
        if isinstance(reply, Exception):
            raise reply
        return reply

    def run_id(self) -> bytes:
        """Return the random id that the server generates on startup."""
        match = re.search(rb"run_id:(\w+)", self.execute_one(("INFO", "server")))
        return b"" if match is None else match[1]

    def used_databases(self) -> list[int]:
        """Return the numbers of the databases that contain keys, according to INFO."""
        return [int(number) for number in re.findall(rb"\ndb(\d+):", self.execute_one(("INFO", "keyspace")))]


def is_unknown_command(reply: Any) -> bool:
    return isinstance(reply, Exception) and str(reply).startswith("unknown command")
