"""The texts of scripts, for EVALSHA.

Each gateway remembers the scripts that it has run, by their SHA-1. SCRIPT LOAD also writes the script to the store, so
all gateways know it, also after a restart. A client that gets `NOSCRIPT` sends the whole script again.

A record of the store counts only if its text has the SHA-1 of its key. A client that may delete these records (SCRIPT
FLUSH) may also write them, and the script would run with the rights of others.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import sha1

from cachetools import LRUCache

from kvstore.client.client import Client
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.gateway.scripts.runs import CALL_FUNCTIONS

# Programs have some tens of scripts of about a kilobyte.
_REMEMBERED_MAX, _REMEMBERED_BYTES_MAX = 10_000, 64 * 1024 * 1024
# Every client that may run scripts may load them, even one that may write no key.
# Without a limit, it could fill the store.
_STORED_MAX = 1_000
BY_SHA = {b"EVALSHA": b"EVAL", b"EVALSHA_RO": b"EVAL_RO"}
_RUN_SCRIPTS = frozenset({b"EVAL", b"EVAL_RO", *BY_SHA})
RUN_LUA = _RUN_SCRIPTS | CALL_FUNCTIONS


class Texts:
    """The scripts that this gateway knows."""

    def __init__(self, client: Client, root: bytes) -> None:
        self._client = client
        self._prefix = root + b"*scripts/"
        least_bytes = _REMEMBERED_BYTES_MAX // _REMEMBERED_MAX  # so the size also bounds the number
        self._known: LRUCache[bytes, bytes] = LRUCache(_REMEMBERED_BYTES_MAX, lambda text: max(len(text), least_bytes))

    @property
    def count(self) -> int:
        return len(self._known)

    def remember(self, text: bytes) -> bytes:
        """Return the SHA-1 of a script, which can be found by it from now on."""
        sha = _sha_of(text)
        self._known[sha] = text
        return sha

    def known(self, sha: bytes) -> bytes | None:
        """Return the text of a script, or None if only the store may have it."""
        return self._known.get(sha.lower())

    def with_known_text(self, args: Command) -> Command | None:
        """Return a call with the text of its script in the place of the SHA-1, or None if that is not known here."""
        name = args[0].upper()
        if name in BY_SHA:
            text = self.known(args[1])
            return None if text is None else [BY_SHA[name], text, *args[2:]]
        if name in _RUN_SCRIPTS:
            self.remember(args[1])
        return args

    async def find(self, sha: bytes) -> bytes | None:
        """Return the text of a script, or None. Raises `KvError`."""
        if (text := self.known(sha)) is None and len(sha) == 40:
            record = await self._client.get(self._prefix + sha.lower())
            if record is not None and _sha_of(record.value) == sha.lower():
                text = record.value
                self.remember(text)
        return text

    async def load(self, text: bytes) -> bytes:
        """Remember a script, and return its SHA-1. If the store has room for it, write it there. Raises `KvError`."""
        sha = self.remember(text)
        stored = await self._client.range(prefix=self._prefix, count_only=True)
        if stored.count < _STORED_MAX and not stored.more:  # a count ends after 64 MiB
            await self._client.put(self._prefix + sha, text)
        return sha

    async def forget_all(self, caller: Client) -> None:
        """Delete all scripts, with the access key of the caller. Raises `KvError`."""
        await caller.delete_prefix(self._prefix)
        self._known.clear()


def _sha_of(text: bytes) -> bytes:
    return sha1(text, usedforsecurity=False).hexdigest().encode()


async def with_texts(texts: Texts, commands: Sequence[Command]) -> list[Command]:
    """Return the commands with the text of each script, where there was only its SHA-1.

    If a script is unknown, its command stays as it is, and gets `NOSCRIPT` when it runs. Raises `KvError`.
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
