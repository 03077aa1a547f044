"""Copies keys from one Redis server to another using ordinary commands.

Either side can be any server that speaks the Redis protocol, so keys can also be copied from a gateway to Redis.

Each key appears in the target atomically, with its TTL. A string is written by a single command. Other types are built
under a temporary name, ending in `STAGING_SUFFIX`, and then renamed. If the process is killed, the next run deletes the
partial key.
"""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, TypeVar
from urllib.parse import urlsplit

import redis
from msgspec import Struct
from redis.backoff import NoBackoff
from redis.retry import Retry

from kvstore.redis.importer.pages import TABLES, Command, members_of, read_members, stream_of, write_members
from kvstore.redis.storage.database import STRING_BYTES_MAX

T = TypeVar("T")

UNFINISHED = b"\0import"
# Strings can be 1 MiB long, so a page of keys may take a few hundred MB of memory.
_KEYS_MAX = 250
_REPLY_S = 30.0
# A gateway is unavailable for a few seconds during a leader failover or a restart.
_UNAVAILABLE_MAX_S = 60.0
_PAUSE_S = 0.5
_ATTEMPTS_MAX = 10


class Server:
    """A connection to one database on the source or target server."""

    def __init__(self, url: str, database: int = 0) -> None:
        """Create the client. A database in the URL overrides `database`. Raises `ValueError` for a malformed URL."""
        self._place = urlsplit(url).netloc.rpartition("@")[2]  # without credentials
        self._client = redis.Redis.from_url(
            url,
            db=database,
            protocol=2,  # Redis 5 does not support RESP3
            retry=Retry(NoBackoff(), 0),  # `Transfer` decides what is safe to retry
            socket_timeout=_REPLY_S,
        )
        # The callbacks would lose score precision, and duplicate fields in stream entries.
        self._client.response_callbacks.clear()

    def ask(self, *commands: Command) -> list[Any]:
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
                if isinstance(reply, redis.ResponseError) and str(reply).startswith("outcome unknown"):
                    raise redis.ConnectionError(str(reply))
        except redis.RedisError as error:
            error.add_note(self._place)
            raise
        return replies

    def one(self, command: Command) -> Any:
        """Run one command like `execute_many`, but raise `redis.ResponseError` if it fails."""
        (reply,) = self.ask(command)
        if isinstance(reply, Exception):
            raise reply
        return reply

    def run_id(self) -> bytes:
        """Return the random id that the server generates on startup."""
        found = re.search(rb"run_id:(\w+)", self.one(("INFO", "server")))
        return b"" if found is None else found[1]


class Key(Struct, frozen=True):
    name: bytes
    kind: str

    @property
    def unfinished(self) -> bytes:
        """The temporary name under which the copy is built."""
        return self.name + UNFINISHED


class Transfer:
    """Copies keys and counts them by type. `failures` maps each key that could not be copied to the reason.

    Keys that already exist in the target are skipped unless `overwrite` is set.
    """

    def __init__(self, source: Server, target: Server, database: int, *, replaces: bool) -> None:
        self.database = database
        self._source = source
        self._target = target
        self._replaces = replaces
        self._is_repeated = False
        self.copied: Counter[str] = Counter()
        self.kept: Counter[str] = Counter()
        self.failures: dict[Key, str] = {}

    def run(self, pattern: str) -> Iterator[int]:
        """Copy all keys that match the pattern, yielding the size of each page once it is done.

        Raises `redis.RedisError` if either server becomes unusable.
        """
        at = b""
        while at != b"0":
            page = ("SCAN", at or b"0", "MATCH", pattern, "COUNT", _KEYS_MAX)
            at, names = self._surely(self._source.one, page)
            keys = self._surely(self._wanted, names)
            for key in self._surely(self._copy_small, keys):
                self._surely(self._copy_large, key)
            yield len(names)

    def copy_libraries(self) -> None:
        """Copy the function libraries, which all databases share. Raises the same errors as `run`."""
        (listed,) = self._surely(self._source.ask, ("FUNCTION", "LIST", "WITHCODE"))
        if isinstance(listed, Exception):
            if not str(listed).startswith("unknown command"):  # functions were added in Redis 7
                self._fail(Key(b"*", "library"), listed)
            return
        for fields in listed:
            library = dict(zip(fields[::2], fields[1::2], strict=True))
            key = Key(library[b"library_name"], "library")
            load = ("FUNCTION", "LOAD", *(("REPLACE",) if self._replaces else ()), library[b"library_code"])
            (reply,) = self._surely(self._target.ask, load)
            if re.fullmatch("Library .* already exists", str(reply)):
                self.kept[key.kind] += 1
            else:
                self._count(key, [reply])

    def _surely(self, work: Callable[..., T], *arguments: Any) -> T:
        """Call `operation`. After a connection failure, wait until both servers respond and retry."""
        self._is_repeated = False
        for _ in range(_ATTEMPTS_MAX):
            try:
                return work(*arguments)
            except redis.AuthenticationError:
                raise
            except (redis.ConnectionError, redis.TimeoutError):
                self._wait()
                self._is_repeated = True
        return work(*arguments)

    @property
    def _overwrites(self) -> bool:
        """Whether to overwrite existing keys. A retry always does, to replace whatever the failed attempt wrote."""
        return self._replaces or self._is_repeated

    def _wait(self) -> None:
        """Wait until both servers respond. Re-raises the last error on timeout."""
        until = time.monotonic() + _UNAVAILABLE_MAX_S
        while True:
            try:
                for server in (self._source, self._target):
                    server.ask(("EXISTS", UNFINISHED))  # unlike PING, this reaches the cluster behind a gateway
                return
            except (redis.ConnectionError, redis.TimeoutError):
                if time.monotonic() > until:
                    raise
                time.sleep(_PAUSE_S)

    def _wanted(self, names: list[bytes]) -> list[Key]:
        """Return the keys that need copying, and record the skipped and unsupported ones."""
        kinds = self._source.ask(*[("TYPE", name) for name in names])
        there = [0] * len(names) if self._replaces else self._target.ask(*[("EXISTS", name) for name in names])
        wanted = []
        for name, kind, is_there in zip(names, kinds, there, strict=True):
            key = Key(name, "?" if isinstance(kind, Exception) else kind.decode())
            if isinstance(kind, Exception):
                self._fail(key, kind)
            elif is_there == 1:
                self.kept[key.kind] += 1
            elif key.kind in TABLES or key.kind in ("string", "stream"):
                wanted.append(key)
            elif key.kind != "none":  # "none" means it was deleted after the scan
                self._fail(key, "module types are not supported")
        return wanted

    def _copy_small(self, keys: list[Key]) -> list[Key]:
        """Copy the keys that fit in a single write command, and return the rest."""
        others = [key for key in keys if key.kind == "stream"]
        keys = [key for key in keys if key.kind != "stream"]
        values = self._source.ask(*[_first_page(key) for key in keys])
        ttls = self._source.ask(*[("PTTL", key.name) for key in keys])
        written: dict[Key, list[Command]] = {}
        for key, value, ttl_ms in zip(keys, values, ttls, strict=True):
            if isinstance(value, Exception):
                self._fail(key, value)
            elif ttl_ms == -2:  # deleted after the scan
                continue
            elif key.kind == "string":
                if len(value) > STRING_BYTES_MAX:
                    self._fail(key, f"the value is larger than {STRING_BYTES_MAX:,} bytes")
                    continue
                time_to_live = ("PX", max(1, ttl_ms)) if ttl_ms >= 0 else ()
                written[key] = [("SET", key.name, value, *time_to_live, *(() if self._overwrites else ("NX",)))]
            else:
                commands, next_at = write_members(key.kind, 0, value, key.unfinished)
                if next_at or len(commands) > 1:
                    others.append(key)
                else:
                    written[key] = [
                        ("DEL", key.unfinished),
                        *commands,
                        *_finish(key, ttl_ms, replaces=self._overwrites),
                    ]
        replies = iter(self._target.ask(*chain.from_iterable(written.values())))
        for key, sent in written.items():
            self._count(key, [next(replies) for _ in sent])
        return others

    def _copy_large(self, key: Key) -> None:
        """Copy a key one page at a time."""
        to, read = key.unfinished, self._source.one
        is_stream = key.kind == "stream"
        pages = stream_of(key.name, to, read) if is_stream else members_of(key.kind, key.name, to, read)
        try:
            self._target.one(("DEL", to))
            for commands in pages:
                for reply in self._target.ask(*commands):
                    if isinstance(reply, Exception):
                        raise reply
            ttl_ms = self._source.one(("PTTL", key.name))
        except redis.ResponseError as error:
            self._target.ask(("DEL", to))
            self._fail(key, error)
        else:
            self._count(key, self._target.ask(*_finish(key, ttl_ms, replaces=self._overwrites)))

    def _count(self, key: Key, replies: list[Any]) -> None:
        """Record a key as copied, skipped or failed, based on the replies to its writes."""
        errors = [reply for reply in replies if isinstance(reply, Exception)]
        if not errors:
            # Only the reply to SET or RENAMENX shows whether the key already existed.
            (self.copied if replies[0 if len(replies) == 1 else -2] else self.kept)[key.kind] += 1
        elif str(errors[0]) != "no such key":  # "no such key" means it expired during the copy
            self._fail(key, errors[0])

    def _fail(self, key: Key, reason: Exception | str) -> None:
        self.failures[key] = str(reason)


def _first_page(key: Key) -> Command:
    if key.kind == "string":
        return ("GETRANGE", key.name, 0, STRING_BYTES_MAX)  # one extra byte, to detect oversized values
    return read_members(key.kind, key.name, 0)


def _finish(key: Key, ttl_ms: int, *, replaces: bool) -> list[Command]:
    """Return the commands that set the TTL of a staged key and rename it into place."""
    commands: list[Command] = [
        ("RENAME" if replaces else "RENAMENX", key.unfinished, key.name),
        ("DEL", key.unfinished),
    ]
    if ttl_ms != -1:  # -1 means no expiry
        commands.insert(0, ("PEXPIRE", key.unfinished, ttl_ms))
    return commands
