"""Waiting steps: those that failed and wait for their next attempt. Staff can list them, and have one tried now.

A step that was never tried does not count as waiting: an order's expiry, for example, is due at its own time and must
not come early. The next attempt of a step that failed is at most `BACKOFF_MAX_S` away. So only steps that are due by
then are read.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from msgspec import Struct

import kvstore
from services.problems import Problem
from services.store.commands import Answer, Attempt, Command
from services.store.ids import now_ms
from services.work.steps import BACKOFF_MAX_S, STEPS, Step, move, read_step, step_key

# Steps read for one page. They must fit into one result of the store. Among them are the expiry steps of all orders
# that wait to be paid.
_LOOKED_AT_MAX: Final = 1000
_DUE_MAX: Final = 100  # enough to see that the workers are behind
# Each try fails only if a worker tried the step in between, and it failed again.
_RACES_MAX: Final = 8


class Found(Struct, frozen=True):
    """Some waiting steps, ordered by their due time. `last` is the key of the last step that was read, or empty if no
    more follow."""

    steps: list[Step]
    last: bytes


async def waiting(store: kvstore.Client, after: bytes, limit: int) -> Found:
    """Return at most `limit` waiting steps, from the key `after` on. There may be none, though more follow."""
    end = _end()
    if after >= end:
        return Found([], b"")
    found = await store.range(after, end, limit=_LOOKED_AT_MAX)
    steps: list[Step] = []
    for number, record in enumerate(found.records):
        step = read_step(record)
        if step is not None and step.attempt:
            steps.append(step)
            if len(steps) == limit and (found.more or number + 1 < len(found.records)):
                return Found(steps, record.key)
    return Found(steps, found.records[-1].key if found.more else b"")


async def due(store: kvstore.Client) -> tuple[list[Step], bool]:
    """Return the first steps whose time has come, and whether more follow."""
    found = await store.range(STEPS, step_key("", "", now_ms()), limit=_DUE_MAX)
    return [step for record in found.records if (step := read_step(record)) is not None], found.more


async def run_now(
    store: kvstore.Client, command: Command, kind: str, subject: str, answer: Callable[[Step], Answer]
) -> Answer:
    """Make a waiting step due now, so that the next free worker tries it. `answer` makes the command's answer from the
    changed step.

    This brings the next attempt forward. If it fails, the pause after it is as long as it would have been. A step that
    is due already is not changed. Raises `Problem` `not_found` if no such step is waiting."""

    async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
        step, revision = await _failed(store, kind, subject)
        now = now_ms()
        moved, operations = move(step, now) if step.due_ms > now else (step, [])
        return Attempt(answer(moved), [kvstore.unchanged(step.key, revision)], operations)

    return await command.run(store, prepare)


async def _failed(store: kvstore.Client, kind: str, subject: str) -> tuple[Step, int]:
    """Return the waiting step and its revision. Raises `Problem`: `not_found`, `contended`."""
    for _ in range(_RACES_MAX):
        records = [await store.get(key) for key in await _keys(store, kind, subject)]
        if None in records:
            continue
        seen = [(read_step(record), record.mod_revision) for record in records if record is not None]
        for step, revision in seen:
            if step is not None and step.attempt:
                return step, revision
        raise Problem("not_found", "No such step has failed and waits to be tried again")
    raise Problem("contended", f"Workers were trying {kind} {subject} each time it was read. Try again")


async def _keys(store: kvstore.Client, kind: str, subject: str) -> list[bytes]:
    """Return the keys of the steps with this kind and subject. Keys begin with the due time, so this reads all keys
    that are due by then. That is fine for a request that a person makes now and then."""
    name = f"/{kind}/{subject}".encode()
    first = len(STEPS) + 16  # the name follows the 16 digits of the time
    return [record.key async for record in store.scan(STEPS, _end(), keys_only=True) if record.key[first:] == name]


def _end() -> bytes:
    return b"%b%016d0" % (STEPS, now_ms() + int(BACKOFF_MAX_S * 1000))
