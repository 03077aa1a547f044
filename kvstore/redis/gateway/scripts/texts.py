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
from kvstore.redis.gateway.scripts.runs import CALL_FUNCTIONS

# Applications typically have a few dozen scripts of about a kilobyte each.
_REMEMBERED_MAX, _REMEMBERED_BYTES_MAX = 10_000, 64 * 1024 * 1024
# Even read-only clients may load scripts, so without a limit they could fill the store.
_STORED_MAX = 1_000
BY_SHA = {b"EVALSHA": b"EVAL", b"EVALSHA_RO": b"EVAL_RO"}
_RUN_SCRIPTS = frozenset({b"EVAL", b"EVAL_RO", *BY_SHA})
RUN_LUA = _RUN_SCRIPTS | CALL_FUNCTIONS


class Texts:
    """An LRU cache of script sources, backed by the store."""

    def __init__(self, client: Client, root: bytes) -> None:
        self._client = client
        self._prefix = root + b"*scripts/"
        least_bytes = _REMEMBERED_BYTES_MAX // _REMEMBERED_MAX  # so that the size limit also bounds the count
        self._known: LRUCache[bytes, bytes] = LRUCache(_REMEMBERED_BYTES_MAX, lambda text: max(len(text), least_bytes))

    @property
    def count(self) -> int:
        return len(self._known)

    def remember(self, text: bytes) -> bytes:
        """Cache a script and return its SHA-1."""
        sha = _sha_of(text)
        self._known[sha] = text
        return sha

    def known(self, sha: bytes) -> bytes | None:
        """Return a script's source if it is cached locally."""
        return self._known.get(sha.lower())

    def with_known_text(self, args: Command) -> Command | None:
        """Rewrite EVALSHA as EVAL using only the local cache, or return None on a miss. Cache the source of an EVAL."""
        name = args[0].upper()
        if name in BY_SHA:
            text = self.known(args[1])
            return None if text is None else [BY_SHA[name], text, *args[2:]]
        if name in _RUN_SCRIPTS:
            self.remember(args[1])
        return args

    async def find(self, sha: bytes) -> bytes | None:
        """Return a script's source from the cache or the store, or None. Raises `KvError`."""
        if (text := self.known(sha)) is None and len(sha) == 40:
            record = await self._client.get(self._prefix + sha.lower())
            if record is not None and _sha_of(record.value) == sha.lower():
                text = record.value
                self.remember(text)
        return text

    async def load(self, text: bytes) -> bytes:
        """Cache a script, persist it unless too many are stored, and return its SHA-1. Raises `KvError`."""
        sha = self.remember(text)
        stored = await self._client.range(prefix=self._prefix, count_only=True)
        if stored.count < _STORED_MAX and not stored.more:  # counting stops after 64 MiB
            await self._client.put(self._prefix + sha, text)
        return sha

    async def forget_all(self, caller: Client) -> None:
        """Delete all scripts, using the caller's access key. Raises `KvError`."""
        await caller.delete_prefix(self._prefix)
        self._known.clear()


def _sha_of(text: bytes) -> bytes:
    return sha1(text, usedforsecurity=False).hexdigest().encode()


async def with_texts(texts: Texts, commands: Sequence[Command]) -> list[Command]:
    """Return the commands with each EVALSHA rewritten as EVAL. Raises `KvError`.

    A call to an unknown script is left unchanged, and fails with `NOSCRIPT` when it runs.
    """
    found = []
    for args in commands:
        name = BY_SHA.get(args[0].upper())
        if name is not None:
            text = await texts.find(args[1])
            found.append(args if text is None else [name, text, *args[2:]])
        else:
            if args[0].upper() in _RUN_SCRIPTS:
                texts.remember(args[1])
            found.append(args)
    return found
