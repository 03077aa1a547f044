"""Task execution inside a sandbox: running scripts and commands on a copy of the records, and validating code.

A sandbox receives a `Task`, may send `Query` messages to the gateway, and returns an `Outcome`. All are plain data that
can be passed between processes (`sandbox.py`). Nothing here modifies the store.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Literal, cast

import hiredis
from msgspec import DecodeError, Struct
from msgspec.structs import replace

from kvstore.protocol.model import AT, WatchedKey
from kvstore.redis.arguments.registry import COMMANDS
from kvstore.redis.gateway.cluster.cursors import CURSOR_INDEXES, UNKNOWN_CURSOR
from kvstore.redis.gateway.cluster.store import INTERNAL_ERROR, rejection_reply
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.gateway.scripts.copy import Copy, Denied, RecordCache, StaleRead, TooLarge, WrongGuess
from kvstore.redis.gateway.scripts.hints import TRACKED_ITEMS_MIN, Hints, ScriptCalls
from kvstore.redis.gateway.scripts.libraries import Library, find_function, unpack_libraries
from kvstore.redis.gateway.scripts.lua import Call, ScriptEngine
from kvstore.redis.gateway.scripts.lua_values import to_str
from kvstore.redis.gateway.scripts.mirror import Mirror
from kvstore.redis.internal import effects
from kvstore.redis.internal.listings import LISTING_COMMANDS, Listings
from kvstore.redis.protocol import block_replies
from kvstore.redis.protocol.errors import DAMAGED, CommandError, RequestRefused, wrong_arity
from kvstore.redis.protocol.numbers import parse_int
from kvstore.redis.protocol.reply import REPLY_BYTES_MAX, Reply, ReplyTooLarge, encode_all, encode_error
from kvstore.redis.run import run_one
from kvstore.redis.storage.database import SharedState
from kvstore.work import TooMuchWork

EVAL_COMMANDS = {b"EVAL": False, b"EVAL_RO": True}
"""Maps each command that carries a script's source to whether it is read-only."""
FCALL_COMMANDS = frozenset({b"FCALL", b"FCALL_RO"})
_CODE_COMMANDS = frozenset({*EVAL_COMMANDS, *FCALL_COMMANDS})
_WRITE_COMMANDS = frozenset(name for name, command in COMMANDS.items() if command.writes)
# These commands affect only the members of a single key and are often no-ops, which the nodes need not replay. The
# first call for each command and key is always sent, so that the store checks permissions and removes the key if it has
# expired.
_SKIPPABLE_COMMANDS = frozenset({b"HDEL", b"LREM", b"SADD", b"SREM", b"XTRIM", b"ZADD", b"ZREM", b"ZREMRANGEBYSCORE"})
# These commands expose the clock or use idle times, so they must not see a time earlier than a client has already seen.
_CLOCK_COMMANDS = frozenset({b"PTTL", b"TIME", b"TTL", b"XAUTOCLAIM", b"XCLAIM", b"XINFO", b"XPENDING", b"XREADGROUP"})
NO_SCRIPT = "NOSCRIPT No matching script. Please use EVAL."
_REPLY_TOO_LARGE = "ERR the command has run, but its reply is too large; request less data at a time"

# The first request fetches this many members from the ends of a queue, plus two per script.
_BASE_PREFETCH_COUNT = 6
# Approximate interval between calls to `ScriptEngine.on_tick`.
_TICK_INTERVAL_US = 10_000
# The effects of a longer batch might arrive too late for its TTLs to be accurate.
_EFFECTS_WORK_US_MAX = 100_000

_log = logging.getLogger("kvstore")


class Part(Struct, array_like=True):
    """One client's commands. See `ScriptRun` in `contention.py`."""

    database: int
    protocol: int
    commands: Sequence[Command]
    keys: Sequence[bytes]


class Run(Struct, array_like=True, tag=1):
    """A task that runs `parts` in sequence on one copy. The outcome is `Done`, `Stale` or `Failed`.

    - `may_use_mirror`: records may come from the sandbox's mirror (`mirror.py`).
    - `may_grow`: when using the mirror, the sandbox may request `MoreParts` when it runs out.
    - `is_snapshot`: all reads come from a single snapshot.
    """

    root: bytes
    seed: int
    parts: list[Part]
    may_use_mirror: bool = False
    may_grow: bool = False
    is_snapshot: bool = False


class MoreParts(Struct, array_like=True, tag=8):
    """Parts that arrived during a `Run`, at most `after_ms` after it started. An empty list ends the batch."""

    parts: list[Part]
    after_ms: int = 0


class Check(Struct, array_like=True, tag=2):
    """A task that compiles a script or loads a library. The outcome is `Checked` or `Failed`."""

    code: bytes
    is_library: bool


class Query(Struct, array_like=True, tag=3):
    """A request from a sandbox to the gateway.

    | `kind` | response |
    |---|---|
    | `store` | the store's reply to the read-only `commands`, run at `at_ms` |
    | `more` | `MoreParts` |
    | `libraries` | the packed libraries, or an encoded error |
    | `name`, `number` | the translation of the cursor `args[0]` (`cursors.py`), or empty if it is unknown |
    """

    kind: Literal["store", "more", "libraries", "name", "number"]
    args: Command = []
    database: int = 0
    commands: Sequence[Command] = ()
    at_ms: int = 0


class Done(Struct, array_like=True, tag=4):
    """A completed run: one reply per part, including parts that joined later, and the data needed to commit.

    - `commands`, `watched`, `now_ms`: the write commands, the keys read, and the time of the run.
    - `listed`: commands that validate the key ranges that were listed (`kvstore/redis/internal/listings.py`).
    - `effects`: packed effects, which replace `commands` and `watched` if present.
    - `is_confirmed`: a single store reply shows that all reads are consistent and current.
    - `used_mirror`: the records came from the mirror.
    """

    replies: list[bytes]
    commands: list[tuple[bytes, ...]]
    watched: tuple[WatchedKey, ...]
    now_ms: int
    effects: bytes | None
    is_confirmed: bool
    used_mirror: bool
    listed: list[tuple[bytes, ...]]

    @property
    def writes(self) -> bool:
        return bool(self.commands or self.effects)


class Stale(Struct, array_like=True, tag=5):
    """A key changed while it was being read, so the run must be retried. `watched` lists the keys read so far."""

    watched: tuple[WatchedKey, ...]


class Checked(Struct, array_like=True, tag=6):
    library: Library | None


class Failed(Struct, array_like=True, tag=7):
    """A failed task. `reply` is the error for the client, and `timed_out` is true if the task timed out."""

    reply: bytes
    timed_out: bool = False


Task = Run | Check
Outcome = Done | Stale | Checked | Failed
SendQuery = Callable[[Query], bytes | MoreParts]


class _RestartNeeded(Exception):
    """A part that joined late depends on the clock or on function libraries.

    The batch must restart, because its view of them may predate the part and is not validated at commit.
    """


def declared_keys(args: Command) -> Sequence[bytes]:
    """Return the keys declared by a script or function call. Raises `CommandError`."""
    if len(args) < 3:
        raise wrong_arity(args[0].decode(errors="replace"))
    try:
        count = parse_int(args[2])
    except CommandError:
        if args[0].upper() in FCALL_COMMANDS:
            raise CommandError("ERR Bad number of keys provided") from None
        raise
    if count > len(args) - 3:
        raise CommandError("ERR Number of keys can't be greater than number of args")
    if count < 0:
        raise CommandError("ERR Number of keys can't be negative")
    return args[3 : 3 + count]


def execute_task(task: Task, scripts: ScriptEngine, hints: Hints, mirror: Mirror, send_query: SendQuery) -> Outcome:
    try:
        if isinstance(task, Run):
            runner = _Runner(task, scripts, hints, mirror, send_query)
            with suppress(_RestartNeeded):
                return runner.run()
            mirror.trim()
            return _Runner(replace(task, parts=runner.parts, may_grow=False), scripts, hints, mirror, send_query).run()
        if task.is_library:
            return Checked(scripts.check_library(task.code))
        scripts.check(task.code)
        return Checked(None)
    except (RequestRefused, CommandError) as failure:
        return Failed(encode_error(failure.text))
    except TooMuchWork:
        return Failed(encode_error(f"ERR {TooMuchWork.message}"))
    except DecodeError:  # nodes send mirror and member records without decoding them
        return Failed(encode_error(DAMAGED))
    except MemoryError:
        raise
    except Exception:
        _log.exception("unexpected error while running a script")
        return Failed(INTERNAL_ERROR)
    finally:
        scripts.on_tick = None
        mirror.trim()


class _Runner:
    def __init__(self, task: Run, scripts: ScriptEngine, hints: Hints, mirror: Mirror, send_query: SendQuery) -> None:
        self._task = task
        self._scripts = scripts
        scripts.on_tick = self._on_tick
        self._hints = hints
        self._send_query = cast("Callable[[Query], bytes]", send_query)
        self._request_more_parts = cast("Callable[[], MoreParts]", partial(send_query, Query("more")))
        self._mirror = mirror
        self._keys: dict[int, list[bytes]] = {}  # declared keys, by database
        for part in task.parts:
            self._keys.setdefault(part.database, []).extend(part.keys)
        self._prefetch_count = _BASE_PREFETCH_COUNT + 2 * len(task.parts)
        self._uses_mirror = task.may_use_mirror and self._sync_mirror()
        self._cache = mirror if self._uses_mirror else RecordCache(self._read_store, task.root)
        self._copy = Copy(self._cache, task.root)
        self.parts = list(task.parts)
        self._may_grow = task.may_grow and self._uses_mirror and not _calls_functions(task.parts)
        self._after_ms = 0  # arrival of the last part, relative to the start of the run
        self._effects: bytes | None = None
        self._listings = Listings()
        self._commands: list[tuple[bytes, ...]] = []
        self._recorded_calls: set[tuple[int, bytes, bytes]] = set()  # (database, command, key), for skippable commands
        self._selected_database = 0  # the database selected at the end of `_commands`
        self._work_at_last_tick_us = -1

    def run(self) -> Done | Stale:
        """Run the batch. Raises `RequestRefused` or `_RestartNeeded`."""
        try:
            return self._run()
        except StaleRead:
            return Stale(self._copy.watched)

    def _sync_mirror(self) -> bool:
        (database, names), *others = self._keys.items()
        return not others and self._mirror.sync(
            self._read_for_mirror, database, list(dict.fromkeys(names)), self._prefetch_count
        )

    def _run(self) -> Done:
        task = self._task
        copy = self._copy
        cache = self._cache
        # Send the request even without keys, so that the store can reject an unauthorised client.
        for database, names in () if self._uses_mirror else self._keys.items():
            cache.load(database, list(dict.fromkeys(names)), self._prefetch_count)
        # Reload the libraries for every run. Otherwise a delayed or retried call could run code that has been replaced.
        libraries = (
            unpack_libraries(_check_reply(self._send_query(Query("libraries")))) if _calls_functions(task.parts) else []
        )
        self._hints.record_batch()
        self._apply_hints(self._reset(may_guess=False), task.parts)
        while (replies := self._attempt(libraries)) is None:
            pass  # `Copy` limits the number of wrong guesses
        # A batch that bypasses the mirror may be a retry caused by a wrong guess.
        self._mirror.record_guesses(all_correct=self._uses_mirror and not copy.retries)
        keys_read = copy.watched if copy.retries or not self._effects else ()
        commands = self._commands
        listing_checks = []
        if self._listings and not task.is_snapshot:
            listing_checks = self._listings.commands(self._reset(may_guess=False))
        # The first request predates any parts that joined later, so it may miss writes that their clients have seen.
        is_confirmed = cache.requests == 1 and not (
            self._has_grown or (self._uses_mirror and self._mirror.has_read_expired)
        )
        commands, watched = ([], ()) if self._effects else (commands, keys_read)
        done = Done(
            replies, commands, watched, cache.now_ms, self._effects, is_confirmed, self._uses_mirror, listing_checks
        )
        if copy.retries:
            shared = self._reset(may_guess=False)
            with suppress(StaleRead):  # the result is then stale too, which the commit will detect
                for calls in _group_calls(self.parts):
                    self._hints.learn(calls, shared.database(calls.database), keys_read)
        return done

    @property
    def _has_grown(self) -> bool:
        return len(self.parts) > len(self._task.parts)

    def _apply_hints(self, shared: SharedState, parts: list[Part]) -> None:
        for calls in _group_calls(parts):
            self._copy.expect(calls.database, self._hints.predict(calls, shared.database(calls.database)))

    def _reset(self, *, may_guess: bool) -> SharedState:
        """Discard the previous attempt and return a fresh view of the fetched records."""
        task = self._task
        copy = self._copy
        copy.reset(may_guess=may_guess)
        self._commands, self._recorded_calls, self._selected_database, self._listings = [], set(), 0, Listings()
        shared = SharedState(copy, task.root, self._cache.now_ms, self._cache.now_ms, task.seed, writes=True)
        shared.leapt_ms = self._cache.leapt_ms
        shared.ttl_base_ms += self._after_ms
        return shared

    def _attempt(self, libraries: list[Library]) -> list[bytes] | None:
        """Run all parts and return their replies, or None after a wrong guess."""
        try:
            try:
                shared = self._reset(may_guess=True)
                replies = self._run_parts(shared, libraries)
                self._effects = self._pack_effects(shared) if self._uses_mirror and self._commands else None
            except (WrongGuess, StaleRead, _RestartNeeded):
                raise
            except Exception:
                self._copy.check_guesses()  # a wrong guess can cause arbitrary errors
                raise
            if not (self._effects and self._mirror.is_trusted):
                self._copy.check_guesses()
        except WrongGuess:
            return None
        return replies

    def _pack_effects(self, shared: SharedState) -> bytes | None:
        """Return the packed effects of the commands, or None if the store has to run them."""
        copy = self._copy
        mirror = self._mirror
        is_large = (
            max(len(self._commands), len(copy.changes)) > effects.RECORDS_MAX
            or copy.work.done_us > _EFFECTS_WORK_US_MAX
        )
        if is_large or self._listings or not mirror.allows_effects(shared.relative_deadlines):
            return None
        shared.is_time_certain = True
        shared.extend_ttls(mirror.late_ms or 0)
        shared.save()
        return None if copy.has_new_table else mirror.effects(copy.read_set(), copy.changes)

    def _on_tick(self) -> None:
        """Count time spent without calling a command as work, in case a wrong guess has caused an infinite loop."""
        work = self._copy.work
        if work.done_us == self._work_at_last_tick_us:
            work.spend(_TICK_INTERVAL_US)
            self._copy.check_old_guesses()
        self._work_at_last_tick_us = work.done_us

    def _all_parts(self, shared: SharedState) -> Iterator[Part]:
        """Yield the current parts, then any that arrive while they run."""
        yield from self.parts
        while self._may_grow and (more := self._request_more_parts()).parts:
            self.parts += more.parts
            self._after_ms, shared.ttl_base_ms = more.after_ms, shared.now_ms + more.after_ms
            if _calls_functions(more.parts):
                raise _RestartNeeded
            for part in more.parts:
                self._copy.expect(part.database, part.keys)
            self._apply_hints(shared, more.parts)
            yield from more.parts
        self._may_grow = False

    def _run_parts(self, shared: SharedState, libraries: list[Library]) -> list[bytes]:
        all_replies = []
        budget_bytes = REPLY_BYTES_MAX
        for part in self._all_parts(shared):
            shared.selected = shared.database(part.database)
            replies = []
            for command in part.commands:
                reply = self._run_command(shared, libraries, command)
                try:
                    replies.append(encode_all([reply], part.protocol, budget_bytes))
                    budget_bytes -= len(replies[-1])
                except ReplyTooLarge:
                    if len(self.parts) > 1:
                        raise RequestRefused(_REPLY_TOO_LARGE) from None  # the reply may fit if the part runs alone
                    replies.append(encode_error(_REPLY_TOO_LARGE))
            all_replies.append(b"".join(replies))
        return all_replies

    def _run_command(self, shared: SharedState, libraries: list[Library], command: Command) -> Reply:
        name = command[0].upper()
        selected = shared.selected
        call: Call = partial(self._call, shared)
        if name in (b"EVALSHA", b"EVALSHA_RO"):
            return CommandError(NO_SCRIPT)
        if name not in EVAL_COMMANDS and name not in FCALL_COMMANDS:
            return call(command)
        try:
            resolved = None if name in EVAL_COMMANDS else find_function(libraries, command[1])
            keys = declared_keys(command)
            args = command[3 + len(keys) :]
            if len(args) >= TRACKED_ITEMS_MIN:
                self._copy.loops.track(args)
            if resolved is None:
                return self._scripts.run(command[1], keys, args, call, EVAL_COMMANDS[name])
            (library, function), is_read_only = resolved, name == b"FCALL_RO"
            return self._scripts.run_function(library.code, function, keys, args, call, is_read_only)
        except CommandError as failure:
            return failure
        finally:
            shared.selected = selected

    def _call(self, shared: SharedState, args: Command) -> Reply:
        """Run a command on the copy and, if it writes, record it for the commit."""
        self._copy.check_old_guesses()
        name = args[0].upper()
        database = shared.selected.number
        writes = name in _WRITE_COMMANDS
        if writes:
            shared.rewind_random()  # the store skips reads, so SPOP would otherwise pick another member there
        if name in _CLOCK_COMMANDS:
            if self._has_grown:
                raise _RestartNeeded
            self._may_grow = False
        if name in _SKIPPABLE_COMMANDS and len(args) > 1 and (database, name, args[1]) in self._recorded_calls:
            reply, writes = _run_and_compare(shared, args)
        elif name not in CURSOR_INDEXES or len(args) <= (cursor_index := CURSOR_INDEXES[name]):
            reply = run_one(shared, args)
        elif cursor := self._send_query(Query("name", [args[cursor_index]])):
            args = [*args[:cursor_index], cursor, *args[cursor_index + 1 :]]
            reply = run_one(shared, args)
        else:
            reply = CommandError(UNKNOWN_CURSOR)
        if name in LISTING_COMMANDS and not isinstance(reply, CommandError):
            self._listings.record(database, args, reply)
        if name in CURSOR_INDEXES and isinstance(reply, list):
            reply[0] = self._send_query(Query("number", [reply[0]]))
        if isinstance(reply, (list, tuple, dict)):
            items = reply[1] if name in CURSOR_INDEXES and not isinstance(reply, dict) else reply
            if len(items) >= TRACKED_ITEMS_MIN:
                self._copy.loops.track(items)
        if writes and not isinstance(reply, CommandError):
            if self._selected_database != database:
                self._selected_database = database
                self._commands.append((b"SELECT", b"%d" % database))
            self._commands.append(tuple(args))
            if name in _SKIPPABLE_COMMANDS:
                self._recorded_calls.add((database, name, args[1]))
        return reply

    def _read_store(self, database: int, commands: list[Command]) -> list[Any]:
        """Run read-only commands on the store. Implements `ReadStore` in `copy.py`."""
        return _parse_replies(self._send_query(Query("store", database=database, commands=commands)), len(commands))

    def _read_for_mirror(self, database: int, commands: list[Command]) -> list[Any]:
        """Read from the store on behalf of the mirror. The first command may be `AT`."""
        is_historical = commands[0][0] == AT
        reply = self._send_query(Query("store", [], database, commands, self._mirror.now_ms if is_historical else 0))
        self._mirror.received_bytes += len(reply)
        return _parse_replies(reply, len(commands) - is_historical)


def _group_calls(parts: list[Part]) -> list[ScriptCalls]:
    calls: dict[tuple[int, int], ScriptCalls] = {}
    for part in parts:
        if len(part.commands) == 1 and part.commands[0][0].upper() in _CODE_COMMANDS:
            group = hash(part.commands[0][1]), part.database
            calls.setdefault(group, ScriptCalls(*group, [])).keys.append(part.keys)
    return list(calls.values())


def _calls_functions(parts: list[Part]) -> bool:
    return any(command[0].upper() in FCALL_COMMANDS for part in parts for command in part.commands)


def _parse_replies(reply: bytes, count: int) -> list[Any]:
    if reply == block_replies.TOO_LARGE:
        raise TooLarge
    if reply[:1].isalpha():
        raise Denied(to_str(rejection_reply(reply)[1:].rstrip()))
    reader = hiredis.Reader()
    reader.feed(_check_reply(reply))
    return [reader.gets() for _ in range(count)]


def _run_and_compare(shared: SharedState, args: Command) -> tuple[Reply, bool]:
    """Run one of the `_SKIPPABLE_COMMANDS`. Return its reply and whether it may have changed anything."""
    seed = shared.seed
    key = shared.selected.find(args[1])
    if key is None:
        reply = run_one(shared, args)
        has_changed = reply != 0 or type(reply) is not int  # `ZADD INCR` may return the score 0.0
    else:
        before = key.is_changed, key.table.is_changed
        key.is_changed = key.table.is_changed = False
        reply = run_one(shared, args)
        has_changed = reply != 0 or key.is_changed or key.table.is_changed
        key.is_changed |= before[0]
        key.table.is_changed |= before[1]
    if not has_changed:
        shared.seed = seed  # stay in step with the store, which skips this command
    return reply, has_changed


def _check_reply(reply: bytes) -> bytes:
    if reply[:1] == b"-":
        raise RequestRefused(to_str(reply[1:].rstrip()))
    return reply
