"""Lets one gateway run the scripts of all gateways, while they compete for the same keys.

With turns alone, each gateway commits a small batch of its own, and the others wait. So the first gateway that meets
competition becomes the *executor* of its access key. The others send it their scripts through the leader
(`server/delegation.py`). Then one batch has the scripts of all, and one sandbox keeps their records.

A script must run once, whoever fails. A *receipt* decides that. It is a record that belongs to the sender:

1. The sender names a receipt and its revision together with the scripts.
2. The executor writes the replies into the receipt, in the same block as the changes of the scripts. That block takes
   effect only if the receipt still has this revision. The leader then tells the sender what the receipt has.
3. If the executor cannot run the scripts, it writes an empty receipt on the same condition.
4. If the sender hears nothing, it deletes the receipt on the same condition. If that fails, it reads the receipt.

Only one of these three writes can succeed. After 3 or 4, the sender runs the scripts by itself. So each error of a
script or of the store reaches its client in the usual way.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from math import inf
from typing import Annotated, Any, NamedTuple, cast

from msgspec import DecodeError, Meta, Struct, msgpack

from kvstore.client.arguments import lease_for
from kvstore.client.turns import ask_leader
from kvstore.gateway.contention import Receipt, ScriptRun
from kvstore.gateway.runs import EVAL, Part, keys_of
from kvstore.gateway.store import NO_REVISION, TIMEOUT_S, Store, error_reply
from kvstore.gateway.texts import BY_SHA, RUN_LUA, Texts, sha_of
from kvstore.protocol import model
from kvstore.protocol.delegation import SCRIPTS_BYTES_MAX, Delegate, Execute, decode_delegation
from kvstore.protocol.errors import KvError, OutcomeUnknown, Refused
from kvstore.redis.errors import CommandError

RECEIPTS = b"*receipts/"
# A gateway has this many batches at the executor at a time, each with a receipt of its own.
UNDER_WAY_MAX = 4
# A usual batch takes some tens of milliseconds. After this time, the sender takes its scripts back.
_WAIT_S = 1.0
# A run of another gateway that has less time left has been taken back.
TAKEN_BACK_S = TIMEOUT_S - _WAIT_S
# Scripts are sent only if they would still have time to run here after that.
_LEFT_MIN_S = _WAIT_S + 2.0
# After a failure, the gateway takes turns by itself for this long. If the leader refuses, it does so for longer.
_PAUSE_S, _REFUSED_S = 0.5, 10.0
# The store deletes a receipt after the first time. It is used only during the second one, so it outlasts each batch.
_RECEIPT_TTL_S, _RECEIPT_USED_S = 120.0, 60.0
# The texts of scripts that the executor has got. A job queue has about 50.
_SENT_MAX = 128
# An executor holds this many requests, which fill two batches. Further ones wait at the leader.
_TAKEN_MAX = 128
# The scripts in one request: more than a batch has. Reading many more would hold up the clients of other access keys.
_PARTS_MAX = 128
_BY_TEXT = {name: by_sha for by_sha, name in BY_SHA.items()}


class _Scripts(Struct, array_like=True, forbid_unknown_fields=True):
    """A request for the executor: new `texts`, and the database, the protocol and the command of each part."""

    texts: Annotated[list[bytes], Meta(max_length=_PARTS_MAX)]
    parts: Annotated[list[tuple[int, int, list[bytes]]], Meta(max_length=_PARTS_MAX)]


class _Own(NamedTuple):
    """A receipt of this gateway. It may be used until a time of the loop."""

    receipt: Receipt
    until: float


class _Rest:
    """A `Pipeline` that does not change: the parts after the first one, from another gateway."""

    queued = 0

    def __init__(self, parts: list[Part]) -> None:
        self.parts = parts

    def join(self, most: int) -> None:
        """Add nothing."""

    def put_back(self) -> None:
        raise AssertionError("scripts of another gateway are given back instead")


_decode_scripts = msgpack.Decoder(_Scripts).decode
_decode_replies = msgpack.Decoder(tuple[int, list[bytes]]).decode


def packed_replies(receipt: Receipt, replies: list[bytes]) -> bytes:
    """Return what the executor writes into a receipt."""
    return msgpack.encode((receipt.revision, replies))


class Delegation:
    """Both roles of a gateway, for one access key.

    `run` takes a run of another gateway, and `run_first` takes own runs that have come back. `was_needed` is called
    when the executor has run some scripts of this gateway.
    """

    def __init__(
        self,
        store: Store,
        texts: Texts,
        run: Callable[[ScriptRun], None],
        run_first: Callable[[list[ScriptRun]], None],
        was_needed: Callable[[], object],
    ) -> None:
        self._store = store
        self._texts = texts
        self._run, self._run_first = run, run_first
        self._was_needed = was_needed
        self._number = 0  # it names this gateway at the leader
        self._tasks: set[asyncio.Task[None]] = set()
        self._asking: asyncio.Task[None] | None = None
        self._has_executor = False  # another gateway
        self._asks_from = -inf  # in the time of the loop
        self._sent: dict[bytes, bytes] = {}  # the SHA-1 by the text
        self._receipts: list[_Own] = []
        self._room = asyncio.Semaphore(UNDER_WAY_MAX)
        self._room_to_take = asyncio.Semaphore(_TAKEN_MAX)

    def stop(self) -> None:
        """Leave all scripts without an answer."""
        self._has_executor, self._asks_from = False, inf
        for task in self._tasks:
            task.cancel()

    def note_competition(self) -> None:
        """Become the executor, or learn that there is another one."""
        is_known = self._has_executor or (self._asking is not None and not self._asking.done())
        if not is_known and asyncio.get_running_loop().time() >= self._asks_from:
            self._asking = self._begin(self._execute())

    def _begin(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _pause(self, failure: KvError | None = None) -> None:
        self._has_executor = False
        self._sent.clear()
        pause_s = _REFUSED_S if isinstance(failure, Refused) else _PAUSE_S
        self._asks_from = max(self._asks_from, asyncio.get_running_loop().time() + pause_s)

    # --- the sender ---------------------------------------------------------------------------------------------------

    def takes(self, run: ScriptRun) -> bool:
        """Return whether a run may go to the executor now."""
        is_fresh = run.until - asyncio.get_running_loop().time() > _LEFT_MIN_S
        return self._has_executor and is_fresh and run.pipeline is not None and not (run.runs_alone or run.stays_here)

    async def send(self, take: Callable[[], list[ScriptRun]]) -> None:
        """Wait for room, and send the runs that `take` returns then. Returns before they have their answers."""
        await self._room.acquire()
        runs = take()
        self._begin(self._delegate(runs)).add_done_callback(lambda _: self._room.release())

    async def _delegate(self, runs: list[ScriptRun]) -> None:
        if not runs:
            return
        try:
            found = await self._through_executor(runs) if all(map(self.takes, runs)) else None
        except KvError as failure:
            unknown = error_reply(OutcomeUnknown(f"another gateway may have run this: {failure.message}"))
            for run in runs:
                run.answered(unknown, NO_REVISION)
            return
        if found is None:
            for run in runs:
                run.stays_here = True
            self._run_first(runs)
            return
        self._was_needed()
        replies, revision = iter(found[0]), found[1]
        for run in runs:
            run.answered(b"".join([next(replies) for _ in run.parts]), revision)

    async def _through_executor(self, runs: list[ScriptRun]) -> tuple[list[bytes], int] | None:
        """Return the reply to each part, and the revision of their commit. Returns None if the executor has not run
        them, and never will. Raises `KvError` if nobody knows."""
        try:
            own = await self._receipt()
        except KvError as failure:
            self._pause(failure)
            return None
        parts = [part for run in runs for part in run.parts]
        if (scripts := self._packed(parts)) is None:
            self._receipts.append(own)
            return None
        record = await self._settled(own.receipt, scripts, min([run.until for run in runs]))
        try:
            answered, replies = _decode_replies(record.value) if record is not None and record.value else (0, [])
        except DecodeError:
            raise OutcomeUnknown("its receipt is damaged") from None
        if record is None or answered != own.receipt.revision:  # a restore may have brought back older replies
            self._pause()
            return None
        if len(replies) != len(parts):
            raise OutcomeUnknown("its receipt is damaged")
        self._receipts.append(_Own(Receipt(record.key, record.mod_revision), own.until))
        return replies, record.mod_revision

    async def _settled(self, receipt: Receipt, scripts: bytes, until: float) -> model.Record | None:
        """Send scripts. Return their receipt when it has changed, or None if this gateway had to delete it. Raises
        `KvError`."""
        client, (key, revision) = self._store.client, receipt
        with suppress(KvError):  # the log decides then
            request = Delegate(key, revision, scripts, round(_WAIT_S * 1000))
            record = _record_in(await ask_leader(client, request, _WAIT_S + _PAUSE_S / 2))
            # A new leader may still have an older receipt, although the scripts have run under the leader before it.
            if record is not None and record.mod_revision > revision:
                return record
        self._pause()
        left_s = max(0.001, until - asyncio.get_running_loop().time())
        result = await client.txn([_unchanged(receipt)], [model.Delete(key)], [model.Range(key)], timeout=left_s)
        if result.succeeded:
            return None
        if (record := _record_in(result.results[0])) is None:
            self._receipts.clear()  # probably they are gone as well
            raise OutcomeUnknown("somebody has deleted its receipt")
        return record

    async def _receipt(self) -> _Own:
        """Return a receipt that no batch uses. Raises `KvError`."""
        now = asyncio.get_running_loop().time()
        while self._receipts:
            if (own := self._receipts.pop()).until > now:
                return own
        key = self._store.root + RECEIPTS + b"%030x" % self._store.chance.getrandbits(120)
        result = await self._store.client.put(key, b"", ttl=_RECEIPT_TTL_S, timeout=_PAUSE_S)
        return _Own(Receipt(key, result.revision), now + _RECEIPT_USED_S)

    def _packed(self, parts: list[Part]) -> bytes | None:
        """Return the packed `_Scripts`, or None if they are too large."""
        new, calls = dict[bytes, bytes](), []
        for part in parts:
            name, script, *rest = part.commands[0]
            if name.upper() in EVAL:
                sha = self._sent.get(script) or new.get(script) or new.setdefault(script, sha_of(script))
                name, script = _BY_TEXT[name.upper()], sha
            calls.append((part.database, part.protocol, [name, script, *rest]))
        packed = msgpack.encode(_Scripts(list(new), calls))
        if len(packed) > SCRIPTS_BYTES_MAX:
            return None
        if len(self._sent) + len(new) > _SENT_MAX:
            self._sent.clear()
        self._sent.update(new)
        return packed

    # --- the executor -------------------------------------------------------------------------------------------------

    async def _execute(self) -> None:
        """Run the scripts of other gateways, until none has come for a while."""
        self._number = self._number or 1 + self._store.chance.getrandbits(62)
        while True:
            try:
                answer = await ask_leader(self._store.client, Execute(self._number, round(_WAIT_S * 1000)), 2 * _WAIT_S)
            except KvError as failure:
                self._pause(failure)
                return
            result = cast(model.CommandsResult, answer)
            self._has_executor = not result.revision
            if not result.answers:
                return
            until = asyncio.get_running_loop().time() + TIMEOUT_S
            for request in map(decode_delegation, result.answers):
                await self._room_to_take.acquire()
                self._take(cast(Delegate, request), until)

    def _take(self, request: Delegate, until: float) -> None:
        receipt = Receipt(request.receipt, request.revision)

        def answered(_answer: bytes, revision: int) -> None:
            if revision > 0:
                self._room_to_take.release()
            else:
                self._begin(self._give_back(receipt)).add_done_callback(lambda _: self._room_to_take.release())

        parts = self._parts_in(request.scripts)
        if not parts:
            answered(b"", NO_REVISION)
            return
        first = parts[0]
        run = ScriptRun(first.database, first.protocol, first.commands, first.keys, answered, until)
        run.pipeline, run.receipt, run.stays_here = _Rest(parts[1:]), receipt, True
        self._run(run)

    def _parts_in(self, packed: bytes) -> list[Part]:
        """Return the parts of packed `_Scripts`. Returns none if one of them is not a script that is known here."""
        parts = []
        try:
            scripts = _decode_scripts(packed)
            for text in scripts.texts:
                self._texts.remember(text)
            for database, protocol, args in scripts.parts:
                keys = keys_of(args or [b""])
                is_valid = args[0].upper() in RUN_LUA and protocol in (2, 3) and 0 <= database < model.DATABASES
                if not is_valid or (command := self._texts.with_known_text(args)) is None:
                    return []
                parts.append(Part(database, protocol, [command], keys))
        except (DecodeError, CommandError):
            return []
        return parts

    async def _give_back(self, receipt: Receipt) -> None:
        with suppress(KvError):  # then the sender takes its scripts back a moment later
            empty = model.Put(receipt.key, b"", lease_for(_RECEIPT_TTL_S))
            await self._store.client.txn([_unchanged(receipt)], success=[empty], timeout=_WAIT_S)


def _unchanged(receipt: Receipt) -> model.Compare:
    return model.Compare(receipt.key, model.Target.MOD_REVISION, model.Relation.EQUAL, receipt.revision)


def _record_in(result: object) -> model.Record | None:
    return next(iter(cast(model.RangeResult, result).records), None)
