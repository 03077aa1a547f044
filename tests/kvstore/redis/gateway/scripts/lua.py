"""Differential testing of Lua scripts against a real Redis server."""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.redis.gateway.scripts.lua import ScriptEngine
from kvstore.redis.protocol.reply import encode
from kvstore.redis.run import run_one
from kvstore.redis.storage.database import SharedState
from tests.kvstore.redis.fakes import ROOT, Store
from tests.kvstore.redis.real_server import Redis, now_ms

SHOW = rb"""
local function show(value)
    local keys, parts = {}, {}
    if type(value) == 'number' then return ('%.17g'):format(value) end
    if type(value) == 'string' then return ('%q'):format(value) end
    if type(value) ~= 'table' then return tostring(value) end
    for key in pairs(value) do keys[#keys + 1] = key end
    table.sort(keys, function(a, b) return type(a) .. tostring(a) < type(b) .. tostring(b) end)
    for _, key in ipairs(keys) do parts[#parts + 1] = show(key) .. '=' .. show(value[key]) end
    return '{' .. table.concat(parts, ',') .. '}'
end
"""
"""Lua source of `show(value)`, which formats any value as a string, with table keys sorted."""


def split_items(text: str) -> list[str]:
    return text.strip().replace("\n", " | ").split(" | ")


class EnginePair:
    def __init__(self, redis: Redis) -> None:
        self._store = Store()
        self._theirs = redis
        self._scripts = ScriptEngine()

    def run(self, script: bytes, keys: Sequence[bytes] = (), args: Sequence[bytes] = ()) -> bytes:
        """Run a script on both engines, assert that the replies match, and return the reply."""
        theirs = self._theirs.call(b"EVAL", script, b"%d" % len(keys), *keys, *args)
        shared = SharedState(self._store.view, ROOT, now_ms(), now_ms(), 1, writes=True)
        ours = encode(self._scripts.run(script, keys, args, lambda command: run_one(shared, command)))
        shared.save()
        # The sign of a NaN is meaningless, and Python drops it.
        assert ours.replace(b"-nan", b"nan") == theirs.replace(b"-nan", b"nan"), (script.removeprefix(SHOW), args)
        return ours
