"""Tests for the Lua runtime: compatibility with Redis, isolation between scripts, and resource limits."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from pathlib import Path
from threading import Thread

import pytest

from bench.rig.patience import PATIENCE_S
from kvstore.redis.gateway.scripts.lua import ScriptEngine
from kvstore.redis.protocol.errors import CommandError, RequestRefused
from kvstore.redis.protocol.reply import Reply
from tests.kvstore.redis.gateway.scripts.lua import SHOW, EnginePair, split_items
from tests.kvstore.redis.real_server import needs_redis, redis_server

# Lua expressions, each run as `return <expression>`.
EXPRESSIONS = r"""
1 | 'a' | nil | true | false | 3.99 | -3.99 | 1e300 | 0/0 | {} | {1, 2, nil, 4} | {1, {2, {'a', false, true}}} | 2^53
KEYS | ARGV | KEYS[5] | {ok = 'a\r\nb'} | {err = 'FOO bar'} | {err = 'a', ok = 'b'} | {ok = 5} | {double = 0.1}
{double = 1/0} | {map = {a = {1, 2}}} | {set = {a = true}} | {big_number = '12'} | {{err = 'X y'}, 1} | cjson.null
{map = {[{map = {a = 1}}] = 2}}
{verbatim_string = {format = 'txt', string = 'a'}} | {verbatim_string = {format = 't', string = 'a'}} | {1, double = 2}
redis.error_reply('FOO bar') | redis.error_reply('foo') | redis.error_reply('-X y\r\n') | redis.error_reply(5)
redis.status_reply('a') | redis.status_reply() | redis.sha1hex('a') | redis.sha1hex(5) | redis.sha1hex() | redis.log()
redis.log(9, 'a') | redis.log('x', 'a') | redis.log(0, 'a', {}) | redis.setresp(4) | redis.setresp() | redis.set_repl(9)
redis.set_repl(redis.REPL_ALL) | redis.replicate_commands() | redis.breakpoint() | redis.debug('a') | redis.LOG_WARNING
redis.REDIS_VERSION | redis.REDIS_VERSION_NUM | redis.REPL_REPLICA | redis.acl_check_cmd('get') | redis.acl_check_cmd()
redis.acl_check_cmd('nope') | redis.acl_check_cmd({}) | redis.call() | redis.call('nope') | redis.call('get')
redis.call({}) | redis.call('get', nil) | redis.call('blpop', 'a', 0) | redis.call('subscribe', 'a')
redis.pcall('nope') | redis.call('set', 'k', 0.1) | redis.call('get', 'k')
redis.call('set', 'k', 1e17) | redis.call('GeT', 'k')
redis.call('set', 'k', 10) | redis.call('get', 'k') | redis.call('lpush', 'k', 1) | redis.pcall('lpush', 'k', 1)
{pcall(redis.call, 'lpush', 'k', 1)} | x | x.y | _G.x | rawget(_G, 'x') | print | os | io | require | debug | getfenv
_VERSION | redis.foo | string.foo | _G._G == _G | error('a') | error('a', 0) | error() | error({err = 'FOO bar'})
error({err = 5}) | {pcall(error, 'a')} | {pcall(error, {err = 'a b'})} | {pcall(1)}
{xpcall(function() error('a') end, function(text) return text end)} | {xpcall(error, error)} | ('a'):rep(3) | ('a').len
('a'):foo() | string.rep({}) | unpack(nil) | {unpack({1, 2, 3}, 2)} | {unpack({}, 0, 2^31 - 1)}
loadstring('return 5')() | loadstring('return x')() | loadstring('error("a")')()
{loadstring('a b')} | {loadstring(string.dump(function() end))}
load('a') | coroutine.wrap(function() return 5 end)() | coroutine.wrap(function() error('a') end)() | coroutine.yield()
math.random(0) | collectgarbage('x') | collectgarbage('stop') | string.find('a', '[')
redis.call('xread', 'count', 1, 'streams', 's', 0) | redis.call('xread', 'block', 0, 'streams', 's', '$')
redis.call('cluster', 'reset')
"""
SCRIPTS = (
    "x = 1", "KEYS = {}", "KEYS[1] = 'a' return KEYS", "redis.foo = 1", "string.len = nil", "getmetatable('').a = 1",
    "setmetatable(_G, {})", "getmetatable(_G).__index = {}", "setmetatable({}, 1)",
    "rawset(redis, 'a', 1)", "rawset(_G, 'a', 1)", "table.insert(string, 1)", "a b", "return 1 end",
    "return 1 return 2", "\nlocal a\nreturn a.b", "local function f()\nreturn redis.call('nope') end\n\nreturn f()",
    "return ...",
    "math.randomseed(5) return {math.random(1000), math.random(5, 1000000), tostring(math.random())}",
    "redis.setresp(3) return {true, false}", "redis.setresp(3) return redis.call('get', 'nope')",
    "local n = 0 return load(function() n = n + 1 return ({'return ', '7'})[n] end)()",
    "local f = coroutine.wrap(function(a) return coroutine.yield(a + 1) * 2 end) return {f(1), f(10)}",
    "local t = {} for i = 1, 5000 do t[i] = i end return t", "local t = {} for i = 1, 8000 do t[i] = 1 end unpack(t)",
    "local t = {} for i = 1, 7000 do t[i] = 'k' end return #redis.call('mget', unpack(t))",
    "#!lua\nreturn 1", "#!lua flags=no-writes\nredis.call('set', 'k', 1)", "#!lua flags=allow-oom,no-cluster\nx()",
    "#!lua flags=a\n", "#!lua a=1\n", "#!python\n", "#!lua", "\x1bLua",
)  # fmt: skip


@pytest.fixture
def engines(tmp_path: Path) -> Iterator[EnginePair]:
    with redis_server(tmp_path) as redis:
        yield EnginePair(redis)


@needs_redis
def test_replies_and_errors_match_redis(engines: EnginePair) -> None:
    for expression in split_items(EXPRESSIONS):
        engines.run(b"return " + expression.encode(), [b"k1", b"k2"], [b"a1", b"a2", b"a3"])
    for script in SCRIPTS:
        engines.run(script.encode())
    args = [b"%d" % number for number in range(9000)]
    for keys in ([], args[:1], args[:3], args):
        engines.run(b"return {#KEYS, KEYS[#KEYS], #ARGV, ARGV[1], ARGV[#ARGV]}", keys, args)


COMMANDS = """
zadd z 1 a 2.5 b 1e20 c | hset h f 1 | sadd s a | rpush l 1 2 | set k v | xadd x 1-1 a 1 | xgroup create x g 0
zscore z a | zscore z x | zmscore z a x | hgetall h | hgetall x | smembers s | zrange z 0 -1 | zrange z 0 -1 withscores
zmpop 1 z min | zincrby z 0.1 b | hrandfield h 9 withvalues | xrange x - + | xread streams x 0 | xread streams x $
xreadgroup group g c streams x > | xinfo groups x | get x | mget k x | set k v nx | type k | lpop x | lpop l 2
lpush k 1 | scan 0 match x | lmpop 1 x left | exists k
"""


@needs_redis
@pytest.mark.parametrize("protocol", [b"2", b"3"])
def test_replies_convert_to_the_same_lua_values_as_in_redis(engines: EnginePair, protocol: bytes) -> None:
    script = (
        SHOW + b"redis.setresp(tonumber(KEYS[1])) local reply = redis.pcall(unpack(ARGV)) return {show(reply), reply}"
    )
    for command in split_items(COMMANDS):
        engines.run(script, [protocol], command.encode().split())


def run(engine: ScriptEngine, code: str, *args: bytes, is_read_only: bool = False) -> Reply:
    """Run a script whose commands all return `v`."""
    return engine.run(code.encode(), [], args, lambda command: b"v", is_read_only)


def error_text(reply: Reply) -> str:
    assert isinstance(reply, CommandError)
    return reply.text


# Each script tries to leak state into the next one.
LEAK_ATTEMPTS = """
table.insert(redis, 'left') | table.insert(_G, 7, 'left') | rawset(string, 'left', 1) | getmetatable('').__index = nil
rawset(getmetatable('').__index, 'left', 1) | setmetatable(_G, nil) | KEYS.left = 1 | cjson.encode_max_depth(1)
cjson.encode_number_precision(2) | redis.setresp(3) | collectgarbage('stop') | getmetatable(cjson.null).left = 1
string.upper = nil | rawset(string, 'upper', tostring) | loadstring('left = 1')()
coroutine.wrap(function() left = 1 end)()
"""


def test_state_does_not_leak_between_scripts() -> None:
    scripts = ScriptEngine()
    probe = """
        local found = {#KEYS, KEYS.left or 0, cjson.encode({{1 / 3}}), ('a'):upper(), true}
        for _, list in ipairs({_G, redis, string, cjson, getmetatable('')}) do
            for _, name in ipairs({'left', 1, 7}) do found[#found + 1] = rawget(list, name) end
        end
        return found"""
    before = run(scripts, probe)
    assert before == [0, 0, b"[[0.33333333333333]]", b"A", 1]
    for script in split_items(LEAK_ATTEMPTS):
        run(scripts, f"pcall(function() {script} end)")
        run(scripts, script)
        assert run(scripts, probe) == before, script
    run(scripts, "math.randomseed(1)")
    assert run(scripts, "return math.random(2^30)") != run(scripts, "return math.random(2^30)")


@pytest.mark.parametrize(
    "loop",
    [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "while true do pcall(coroutine.wrap(function() while true do end end)) end",
        "xpcall(function() while true do end end, function() while true do end end)",
        "error(setmetatable({}, {__index = function() while true do end end}))",
        "while true do pcall(redis.call, 'get', 'k') end",
    ],
)
def test_endless_script_is_stopped(loop: str) -> None:
    scripts = ScriptEngine(time_limit_s=0.05)
    with pytest.raises(RequestRefused, match=r"more than 0\.05 s"):
        run(scripts, loop)
    scripts._time_limit_s = PATIENCE_S
    assert run(scripts, "return 1") == 1


def test_memory_is_bounded() -> None:
    scripts = ScriptEngine(memory_bytes_max=4 * 1024 * 1024)
    numbers = count()

    def call(command: list[bytes]) -> Reply:
        text = b"%100000d" % next(numbers)
        return [text] if command[0] == b"mget" else text

    for value in (
        "('x'):rep(1000) .. #t",
        "{}",
        "redis.call('get', 'k')",
        "redis.call('mget', 'k')",
        "redis.sha1hex(#t)",
    ):
        fill = f"local t = {{}} while true do t[#t + 1] = {value} end"
        assert "not enough memory" in error_text(scripts.run(fill.encode(), [], [], call))
        protected = f"local is_done, text = pcall(function() {fill} end) return text"
        assert "not enough memory" in str(scripts.run(protected.encode(), [], [], call))
    assert "not enough memory" in error_text(run(scripts, "return {" + "{}," * 100_000 + "}"))
    assert run(scripts, "return #ARGV", *[bytes(100_000)] * 30) == 30
    assert run(scripts, "return 1") == 1


def test_python_exception_aborts_the_script_despite_pcall() -> None:
    calls = []

    def call(command: list[bytes]) -> Reply:
        calls.append(command)
        raise LookupError("changed")

    scripts = ScriptEngine()
    code = b"pcall(redis.call, 'get', 'a') redis.pcall('get', 'b') return 1"
    with pytest.raises(LookupError, match="changed"):
        scripts.run(code, [], [], call)
    assert calls == [[b"get", b"a"]]
    assert run(scripts, "return redis.call('get', 'a')") == b"v"


def test_read_only_script_cannot_write() -> None:
    scripts = ScriptEngine()
    assert run(scripts, "return redis.call('get', 'k')", is_read_only=True) == b"v"
    assert "not allowed from read-only scripts" in error_text(
        run(scripts, "redis.call('set', 'k', 1)", is_read_only=True)
    )
    assert "write flag using *_ro" in error_text(run(scripts, "#!lua\nreturn 1", is_read_only=True))
    assert run(scripts, "#!lua flags=no-writes\nreturn 1", is_read_only=True) == 1
    assert "Unknown Redis command" in error_text(run(scripts, "redis.call('_RECORDS')"))  # an internal gateway command


def test_scripts_still_compile_after_the_cache_overflows() -> None:
    scripts = ScriptEngine()
    for number in range(1200):
        assert run(scripts, f"return {number}") == number
    with pytest.raises(CommandError, match="Error compiling script"):
        scripts.check(b"a b")
    scripts.check(b"return 1")


def test_calls_that_would_crash_lua_return_errors() -> None:
    """The scripts run in a thread, whose stack may be smaller than the main thread's."""
    scripts = ScriptEngine()
    replies = list[Reply]()
    sources = [
        f"return string.{name}(('a'):rep(2^20), ('.?'):rep(2^20), '')" for name in ("find", "gsub", "match", "gfind")
    ]
    sources += [f"return unpack({{}}, {span})" for span in ("-2^31, 2^31 - 1", "0, 2^31 - 1", "2^31, 100", "0/0, 1e9")]
    thread = Thread(target=lambda: replies.extend(run(scripts, source) for source in sources))
    thread.start()
    thread.join()
    assert [("complex" in error_text(reply) or "too many" in error_text(reply)) for reply in replies] == [True] * len(
        sources
    )
