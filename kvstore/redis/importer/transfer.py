"""Copies keys from one Redis server to another using ordinary commands.

Either side can be any server that speaks the Redis protocol, so keys can also be copied from a gateway to Redis.

Each key appears in the target atomically, with its TTL. A string is written by a single command. Other types are built
under a temporary name, ending in `STAGING_SUFFIX`, and then renamed. If the process is killed, the next run deletes the
partial key.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, Literal, TypeVar

import redis
from redis.exceptions import AskError

from kvstore.redis.importer.checks import (
    DIFFERS,
    MISSING,
    TOO_LARGE,
    Failures,
    find_differences,
    find_expiring_fields,
    is_same_ttl,
)
from kvstore.redis.importer.pages import (
    COLLECTION_TYPES,
    STAGING_SUFFIX,
    Command,
    Key,
    build_page_read,
    build_page_writes,
    collection_commands,
    stream_commands,
)
from kvstore.redis.importer.server import NO_SUCH_DATABASE, Server, is_unknown_command
from kvstore.redis.storage.database import STRING_BYTES_MAX

T = TypeVar("T")
ExtraKeys = Literal["fail", "keep", "delete"]
"""What to do with the keys and libraries that only the target has."""

_EXTRA = (
    "only the target has it: pass --extra-keys keep if it belongs to another program or source, or --extra-keys delete "
    "if it is left from a trial [key_not_in_source]"
)
# Strings can be 1 MiB long, so a page of keys may take a few hundred MB of memory.
_KEYS_PER_PAGE = 250
# A gateway is unavailable for a few seconds during a leader failover or a restart.
_RECONNECT_TIMEOUT_S = 60.0
_RETRY_DELAY_S = 0.5
_ATTEMPTS_MAX = 10


class Transfer:
    """Copies keys and counts them by type.

    Unless `overwrite` is set, a key that the target already has is skipped if it is identical, and otherwise fails.
    """

    def __init__(
        self, source: Server, target: Server, database: int, *, overwrite: bool, extra_keys: ExtraKeys = "fail"
    ) -> None:
        self.database = database
        self._source = source
        self._target = target
        self._overwrite = overwrite
        self._extra_keys = extra_keys
        self._is_retry = False
        self.copied: Counter[str] = Counter()
        self.skipped: Counter[str] = Counter()
        self.deleted_count = 0
        self.failures: Failures = {}

    def run(self, pattern: str) -> Iterator[int]:
        """Copy all keys that match the pattern, yielding the size of each page once it is done.

        Raises `redis.RedisError` if either server becomes unusable.
        """
        # A first import is not checked, because programs may still be deleting keys from the source.
        may_have_extra_keys = self._extra_keys != "keep" and any(self._scan_target(pattern))
        for names in self._scan(self._source, pattern):
            keys = self._with_retries(self._select_keys, names)
            for key in self._with_retries(self._copy_small, keys):
                self._with_retries(self._copy_large, key)
            yield len(names)
        if may_have_extra_keys:
            for names in self._scan_target(pattern):
                self._handle_extra_keys(self._with_retries(self._find_extra_keys, names), "DEL")

    def copy_libraries(self, *, is_whole_server: bool) -> None:
        """Copy the function libraries, which all databases share. Raises the same errors as `run`.

        Unless `is_whole_server` is set, no library is extra, because the programs of other databases may need it.
        """
        try:
            libraries = self._with_retries(_read_libraries, self._source)
            existing = self._with_retries(_read_libraries, self._target)
        except redis.ResponseError as error:
            self._record_failure(Key(b"*", "library"), error)
            return
        if is_whole_server:
            self._handle_extra_keys([key for key in existing if key not in libraries], "FUNCTION", "DELETE")
        for key, code in libraries.items():
            if self._overwrite or key not in existing:
                load = ("FUNCTION", "LOAD", "REPLACE", code)
                self._record_result(key, self._with_retries(self._target.execute_many, load))
            elif existing[key] == code:
                self.skipped[key.kind] += 1
            else:
                self._record_failure(key, DIFFERS)

    def _scan(self, server: Server, pattern: str) -> Iterator[list[bytes]]:
        cursor = b""
        while cursor != b"0":
            scan_command = ("SCAN", cursor or b"0", "MATCH", pattern, "COUNT", _KEYS_PER_PAGE)
            cursor, names = self._with_retries(server.execute_one, scan_command)
            yield list(dict.fromkeys(names))

    def _scan_target(self, pattern: str) -> Iterator[list[bytes]]:
        try:
            yield from self._scan(self._target, pattern)
        except redis.ResponseError as error:
            if str(error) != NO_SUCH_DATABASE:
                reason = f"cannot list the target's keys ({error}): pass --extra-keys keep to skip this check"
                self._record_failure(Key(b"*", "?"), reason)

    def _find_extra_keys(self, names: list[bytes]) -> list[Key]:
        """Return those of the target's keys that the source does not have."""
        # A partial key may belong to a concurrent import from another master of a Redis Cluster.
        source_ttls = self._source.execute_many(*[("PTTL", name.removesuffix(STAGING_SUFFIX)) for name in names])
        missing_names = []
        for name, ttl_ms in zip(names, source_ttls, strict=True):
            if ttl_ms == MISSING:
                missing_names.append(name)
            elif isinstance(ttl_ms, AskError):  # the key belongs to another master
                continue
            elif isinstance(ttl_ms, Exception):
                self._record_failure(Key(name, "?"), ttl_ms)
        kinds = self._target.execute_many(*[("TYPE", name) for name in missing_names])
        ttls = self._target.execute_many(*[("PTTL", name) for name in missing_names])
        return [
            _typed_key(name, kind)
            for name, kind, ttl_ms in zip(missing_names, kinds, ttls, strict=True)
            if self._extra_keys == "delete" or not is_same_ttl(MISSING, ttl_ms)
        ]

    def _handle_extra_keys(self, keys: list[Key], *delete_command: str) -> None:
        if self._extra_keys == "fail":
            self.failures |= dict.fromkeys(keys, _EXTRA)
        elif self._extra_keys == "delete":
            replies = self._with_retries(self._target.execute_many, *[(*delete_command, key.name) for key in keys])
            for key, reply in zip(keys, replies, strict=True):
                if isinstance(reply, Exception):
                    self._record_failure(key, reply)
                else:
                    self.deleted_count += 1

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
        """Return the keys that need copying, and record the others as skipped or failed."""
        keys = []
        for name, kind in zip(names, self._source.execute_many(*[("TYPE", name) for name in names]), strict=True):
            key = _typed_key(name, kind)
            if isinstance(kind, Exception):
                self._record_failure(key, kind)
            elif key.kind in COLLECTION_TYPES or key.kind in ("string", "stream"):
                keys.append(key)
            elif key.kind != "none":  # "none" means it was deleted after the scan
                self._record_failure(key, "module types are not supported")
        self.failures |= find_expiring_fields(self._source, [key for key in keys if key.kind == "hash"])
        keys = [key for key in keys if key not in self.failures]
        return keys if self._overwrite else self._select_new_keys(keys)

    def _select_new_keys(self, keys: list[Key]) -> list[Key]:
        """Return the keys that the target does not have, and record the others as skipped or failed."""
        new_keys = []
        existing_keys = []
        for key, kind in zip(keys, self._target.execute_many(*[("TYPE", key.name) for key in keys]), strict=True):
            if isinstance(kind, Exception):
                self._record_failure(key, kind)
            elif kind == b"none":
                new_keys.append(key)
            elif kind.decode() == key.kind:
                existing_keys.append(key)
            else:
                self._record_failure(key, DIFFERS)
        self.failures |= find_differences(self._source, self._target, existing_keys)
        self.skipped.update(key.kind for key in existing_keys if key not in self.failures)
        return new_keys

    def _copy_small(self, keys: list[Key]) -> list[Key]:
        """Copy the keys that fit in a single write command, and return the rest."""
        large_keys = [key for key in keys if key.kind == "stream"]
        keys = [key for key in keys if key.kind != "stream"]
        values = self._source.execute_many(*[build_page_read(key.kind, key.name, 0) for key in keys])
        ttls = self._source.execute_many(*[("PTTL", key.name) for key in keys])
        writes: dict[Key, list[Command]] = {}
        for key, value, ttl_ms in zip(keys, values, ttls, strict=True):
            if isinstance(value, Exception):
                self._record_failure(key, value)
            elif ttl_ms == MISSING:  # deleted after the scan
                continue
            elif key.kind == "string":
                if len(value) > STRING_BYTES_MAX:
                    self._record_failure(key, TOO_LARGE)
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
        if not errors and replies[-1]:
            self.copied[key.kind] += 1
        elif not errors:  # SET NX or RENAMENX found that another client had created the key
            self._record_failure(key, DIFFERS)
        elif str(errors[0]) != "no such key":  # "no such key" means it expired during the copy
            self._record_failure(key, errors[0])

    def _record_failure(self, key: Key, reason: Exception | str) -> None:
        self.failures[key] = str(reason)


def _typed_key(name: bytes, type_reply: bytes | Exception) -> Key:
    return Key(name, "?" if isinstance(type_reply, Exception) else type_reply.decode())


def _read_libraries(server: Server) -> dict[Key, bytes]:
    """Return the code of each function library. Raises `redis.RedisError`."""
    (reply,) = server.execute_many(("FUNCTION", "LIST", "WITHCODE"))
    if is_unknown_command(reply):  # functions were added in Redis 7
        return {}
    if isinstance(reply, Exception):
        raise reply
    libraries = [dict(zip(fields[::2], fields[1::2], strict=True)) for fields in reply]
    return {Key(library[b"library_name"], "library"): library[b"library_code"] for library in libraries}


def _commit_commands(key: Key, ttl_ms: int, *, overwrite: bool) -> list[Command]:
    commands: list[Command] = [("RENAME" if overwrite else "RENAMENX", key.staging_name, key.name)]
    if ttl_ms != -1:  # -1 means no expiry
        commands.insert(0, ("PEXPIRE", key.staging_name, ttl_ms))
    return commands
