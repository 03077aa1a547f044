"""Copies keys from one Redis server to another using ordinary commands.

Either side can be any server that speaks the Redis protocol, so keys can also be copied from a gateway to Redis.

Each key appears in the target atomically, with its TTL. A string is written by a single command. Other types are built
under a temporary name, ending in `STAGING_SUFFIX`, and then renamed. If the process is killed, the next run deletes the
partial key.
"""

from __future__ import annotations

import re
import time
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, TypeVar
from urllib.parse import urlsplit

import redis
from msgspec import Struct
from redis.backoff import NoBackoff
from redis.retry import Retry

from kvstore.redis.importer.pages import (
    COLLECTION_TYPES,
    Command,
    build_page_read,
    build_page_writes,
    collection_commands,
    stream_commands,
)
from kvstore.redis.storage.database import STRING_BYTES_MAX

T = TypeVar("T")

STAGING_SUFFIX = b"\0import"
# Strings can be 1 MiB long, so a page of keys may take a few hundred MB of memory.
_KEYS_PER_PAGE = 250
_REPLY_TIMEOUT_S = 30.0
# A gateway is unavailable for a few seconds during a leader failover or a restart.
_RECONNECT_TIMEOUT_S = 60.0
_RETRY_DELAY_S = 0.5
_ATTEMPTS_MAX = 10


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
            if str(error) == "DB index is out of range":  # SELECT failed on connecting, which fails every command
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


class Key(Struct, frozen=True):
    name: bytes
    kind: str

    @property
    def staging_name(self) -> bytes:
        return self.name + STAGING_SUFFIX


class Transfer:
    """Copies keys and counts them by type. `failures` maps each key that could not be copied to the reason.

    Keys that already exist in the target are skipped unless `overwrite` is set.
    """

    def __init__(self, source: Server, target: Server, database: int, *, overwrite: bool) -> None:
        self.database = database
        self._source = source
        self._target = target
        self._overwrite = overwrite
        self._is_retry = False
        self.copied: Counter[str] = Counter()
        self.skipped: Counter[str] = Counter()
        self.failures: dict[Key, str] = {}

    def run(self, pattern: str) -> Iterator[int]:
        """Copy all keys that match the pattern, yielding the size of each page once it is done.

        Raises `redis.RedisError` if either server becomes unusable.
        """
        cursor = b""
        while cursor != b"0":
            scan_command = ("SCAN", cursor or b"0", "MATCH", pattern, "COUNT", _KEYS_PER_PAGE)
            cursor, names = self._with_retries(self._source.execute_one, scan_command)
            keys = self._with_retries(self._select_keys, names)
            for key in self._with_retries(self._copy_small, keys):
                self._with_retries(self._copy_large, key)
            yield len(names)

    def copy_libraries(self) -> None:
        """Copy the function libraries, which all databases share. Raises the same errors as `run`."""
        (libraries,) = self._with_retries(self._source.execute_many, ("FUNCTION", "LIST", "WITHCODE"))
        if isinstance(libraries, Exception):
            if not str(libraries).startswith("unknown command"):  # functions were added in Redis 7
                self._record_failure(Key(b"*", "library"), libraries)
            return
        for fields in libraries:
            library = dict(zip(fields[::2], fields[1::2], strict=True))
            key = Key(library[b"library_name"], "library")
            load = ("FUNCTION", "LOAD", *(("REPLACE",) if self._overwrite else ()), library[b"library_code"])
            (reply,) = self._with_retries(self._target.execute_many, load)
            if re.fullmatch("Library .* already exists", str(reply)):
                self.skipped[key.kind] += 1
            else:
                self._record_result(key, [reply])

    def _with_retries(self, operation: Callable[..., T], *arguments: Any) -> T:
        """Call `operation`. After a connection failure, wait until both servers respond and retry."""
        self._is_retry = False
        for _ in range(_ATTEMPTS_MAX):
            try:
                return operation(*arguments)
            except redis.AuthenticationError:
                raise
            except (redis.ConnectionError, redis.TimeoutError):
                self._wait_for_servers()
                self._is_retry = True
        return operation(*arguments)

    @property
    def _should_overwrite(self) -> bool:
        """Whether to overwrite existing keys. A retry always does, to replace whatever the failed attempt wrote."""
        return self._overwrite or self._is_retry

    def _wait_for_servers(self) -> None:
        deadline = time.monotonic() + _RECONNECT_TIMEOUT_S
        while True:
            try:
                for server in (self._source, self._target):
                    # Unlike PING, this reaches the cluster behind a gateway.
                    server.execute_many(("EXISTS", STAGING_SUFFIX))
                return
            except (redis.ConnectionError, redis.TimeoutError):
                if time.monotonic() > deadline:
                    raise
                time.sleep(_RETRY_DELAY_S)

    def _select_keys(self, names: list[bytes]) -> list[Key]:
        """Return the keys that need copying, and record the skipped and unsupported ones."""
        kinds = self._source.execute_many(*[("TYPE", name) for name in names])
        exists_replies = (
            [0] * len(names) if self._overwrite else self._target.execute_many(*[("EXISTS", name) for name in names])
        )
        keys = []
        for name, kind, exists in zip(names, kinds, exists_replies, strict=True):
            key = Key(name, "?" if isinstance(kind, Exception) else kind.decode())
            if isinstance(kind, Exception):
                self._record_failure(key, kind)
            elif exists == 1:
                self.skipped[key.kind] += 1
            elif key.kind in COLLECTION_TYPES or key.kind in ("string", "stream"):
                keys.append(key)
            elif key.kind != "none":  # "none" means it was deleted after the scan
                self._record_failure(key, "module types are not supported")
        return keys

    def _copy_small(self, keys: list[Key]) -> list[Key]:
        """Copy the keys that fit in a single write command, and return the rest."""
        large_keys = [key for key in keys if key.kind == "stream"]
        keys = [key for key in keys if key.kind != "stream"]
        values = self._source.execute_many(*[_first_page_command(key) for key in keys])
        ttls = self._source.execute_many(*[("PTTL", key.name) for key in keys])
        writes: dict[Key, list[Command]] = {}
        for key, value, ttl_ms in zip(keys, values, ttls, strict=True):
            if isinstance(value, Exception):
                self._record_failure(key, value)
            elif ttl_ms == -2:  # deleted after the scan
                continue
            elif key.kind == "string":
                if len(value) > STRING_BYTES_MAX:
                    self._record_failure(key, f"the value is larger than {STRING_BYTES_MAX:,} bytes")
                    continue
                ttl_args = ("PX", max(1, ttl_ms)) if ttl_ms >= 0 else ()
                writes[key] = [("SET", key.name, value, *ttl_args, *(() if self._should_overwrite else ("NX",)))]
            else:
                commands, next_cursor = build_page_writes(key.kind, 0, value, key.staging_name)
                if next_cursor or len(commands) > 1:
                    large_keys.append(key)
                else:
                    writes[key] = [
                        ("DEL", key.staging_name),
                        *commands,
                        *_commit_commands(key, ttl_ms, overwrite=self._should_overwrite),
                    ]
        self._write_keys(writes)
        return large_keys

    def _copy_large(self, key: Key) -> None:
        staging_name = key.staging_name
        read = self._source.execute_one
        if key.kind == "stream":
            pages = stream_commands(key.name, staging_name, read)
        else:
            pages = collection_commands(key.kind, key.name, staging_name, read)
        try:
            self._target.execute_one(("DEL", staging_name))
            for commands in pages:
                for reply in self._target.execute_many(*commands):
                    if isinstance(reply, Exception):
                        raise reply
            ttl_ms = self._source.execute_one(("PTTL", key.name))
        except redis.ResponseError as error:
            self._target.execute_many(("DEL", staging_name))
            self._record_failure(key, error)
        else:
            self._write_keys({key: _commit_commands(key, ttl_ms, overwrite=self._should_overwrite)})

    def _write_keys(self, writes: dict[Key, list[Command]]) -> None:
        """Run each key's commands. The last one makes the key visible, so it is sent only if the others succeeded."""
        replies = iter(self._target.execute_many(*chain.from_iterable(commands[:-1] for commands in writes.values())))
        results = {key: [next(replies) for _ in commands[:-1]] for key, commands in writes.items()}
        ready_keys = [key for key in writes if not any(isinstance(reply, Exception) for reply in results[key])]
        commits = [writes[key][-1] for key in ready_keys]
        cleanups = [("DEL", key.staging_name) for key in writes if key.kind != "string"]
        for key, reply in zip(ready_keys, self._target.execute_many(*commits, *cleanups), strict=False):
            results[key].append(reply)
        for key, key_replies in results.items():
            self._record_result(key, key_replies)

    def _record_result(self, key: Key, replies: list[Any]) -> None:
        errors = [reply for reply in replies if isinstance(reply, Exception)]
        if not errors:
            # Only the reply to SET or RENAMENX shows whether the key already existed.
            was_written = replies[-1]
            counter = self.copied if was_written else self.skipped
            counter[key.kind] += 1
        elif str(errors[0]) != "no such key":  # "no such key" means it expired during the copy
            self._record_failure(key, errors[0])

    def _record_failure(self, key: Key, reason: Exception | str) -> None:
        self.failures[key] = str(reason)


def _first_page_command(key: Key) -> Command:
    if key.kind == "string":
        return ("GETRANGE", key.name, 0, STRING_BYTES_MAX)  # one extra byte, to detect oversized values
    return build_page_read(key.kind, key.name, 0)


def _commit_commands(key: Key, ttl_ms: int, *, overwrite: bool) -> list[Command]:
    commands: list[Command] = [("RENAME" if overwrite else "RENAMENX", key.staging_name, key.name)]
    if ttl_ms != -1:  # -1 means no expiry
        commands.insert(0, ("PEXPIRE", key.staging_name, ttl_ms))
    return commands
