"""The script cache for EVALSHA.

Each gateway caches the scripts that it has run by SHA-1. SCRIPT LOAD also writes the script to the store, which shares
it across gateways and restarts. A client that receives `NOSCRIPT` resends the source.

A stored script is used only if it matches the SHA-1 in its key. Any client that may delete these records (SCRIPT FLUSH)
may also write them, and could otherwise plant code that runs with other clients' permissions.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import sha1

from cachetools import LRUCache

from kvstore.client.client import Client
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.gateway.scripts.runs import FCALL_COMMANDS

# Applications typically have a few dozen scripts of about a kilobyte each.
_CACHED_SCRIPTS_MAX = 10_000
_CACHED_BYTES_MAX = 64 * 1024 * 1024
# Even read-only clients may load scripts, so without a limit they could fill the store.
_STORED_SCRIPTS_MAX = 1_000
EVALSHA_TO_EVAL = {b"EVALSHA": b"EVAL", b"EVALSHA_RO": b"EVAL_RO"}
_SCRIPT_COMMANDS = frozenset({b"EVAL", b"EVAL_RO", *EVALSHA_TO_EVAL})
LUA_COMMANDS = _SCRIPT_COMMANDS | FCALL_COMMANDS


class ScriptCache:
    """An LRU cache of script sources, backed by the store."""

    def __init__(self, client: Client, root: bytes) -> None:
        self._client = client
        self._prefix = root + b"*scripts/"
        min_bytes = _CACHED_BYTES_MAX // _CACHED_SCRIPTS_MAX  # so that the size limit also bounds the count
        self._cache: LRUCache[bytes, bytes] = LRUCache(_CACHED_BYTES_MAX, lambda source: max(len(source), min_bytes))

    @property
    def count(self) -> int:
        return len(self._cache)

    def add(self, source: bytes) -> bytes:
        sha = _sha1_hex(source)
        self._cache[sha] = source
        return sha

    def get_cached(self, sha: bytes) -> bytes | None:
        return self._cache.get(sha.lower())

    def resolve_cached(self, args: Command) -> Command | None:
        """Rewrite EVALSHA as EVAL using only the local cache, or return None on a miss. Cache the source of an EVAL."""
        name = args[0].upper()
        if name in EVALSHA_TO_EVAL:
            source = self.get_cached(args[1])
            return None if source is None else [EVALSHA_TO_EVAL[name], source, *args[2:]]
        if name in _SCRIPT_COMMANDS:
            self.add(args[1])
        return args

    async def find(self, sha: bytes) -> bytes | None:
        """Return a script's source from the cache or the store, or None. Raises `KvError`."""
        if (source := self.get_cached(sha)) is None and len(sha) == 40:
            record = await self._client.get(self._prefix + sha.lower())
            if record is not None and _sha1_hex(record.value) == sha.lower():
                source = record.value
                self.add(source)
        return source

    async def load(self, source: bytes) -> bytes:
        """Cache a script, persist it unless too many are stored, and return its SHA-1. Raises `KvError`."""
        sha = self.add(source)
        stored = await self._client.range(prefix=self._prefix, count_only=True)
        if stored.count < _STORED_SCRIPTS_MAX and not stored.more:  # counting stops after 64 MiB
            await self._client.put(self._prefix + sha, source)
        return sha

    async def flush(self, caller: Client) -> None:
        """Delete all scripts, using the caller's access key. Raises `KvError`."""
        await caller.delete_prefix(self._prefix)
        self._cache.clear()


def _sha1_hex(source: bytes) -> bytes:
    return sha1(source, usedforsecurity=False).hexdigest().encode()


async def resolve_scripts(cache: ScriptCache, commands: Sequence[Command]) -> list[Command]:
    """Rewrite each EVALSHA as EVAL. An unknown script is left unchanged, and fails with `NOSCRIPT` when it runs."""
    resolved = []
    for args in commands:
        name = EVALSHA_TO_EVAL.get(args[0].upper())
        if name is not None:
            source = await cache.find(args[1])
            resolved.append(args if source is None else [name, source, *args[2:]])
        else:
            if args[0].upper() in _SCRIPT_COMMANDS:
                cache.add(args[1])
            resolved.append(args)
    return resolved
