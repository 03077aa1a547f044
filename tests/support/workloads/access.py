"""A workload that changes an access key's permissions while a client keeps using it.

This enables access control on the cluster. Other clients remain anonymous, with full access through the key `anybody`.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from random import Random

from kvstore import Client, OutcomeUnknown, Refused, Unavailable
from kvstore.client.transport.url import Credentials
from kvstore.protocol.model import ANYBODY
from tests.support.checkers.access import Change, Publish, Seen, Use, check_access
from tests.support.checkers.history import Entry, History
from tests.support.workloads.base import insist, noted

NAME, SECRET = "subject", "secret-of-the-subject-of-this-workload"
DENIED = "access_denied"
# Long enough for the permissions to change several times during a watch.
STAY_MAX_S = 4.0


class AccessWorkload:
    name = "access"

    def __init__(
        self,
        history: History,
        *,
        timeout_s: float,
        connect: Callable[[Credentials], Client],
        prefix: bytes = b"access/",
    ) -> None:
        self.history = history.part(self.name)
        self._timeout_s = timeout_s
        self._connect = connect
        self._prefix = prefix
        self._numbers = itertools.count(1)
        self._values = itertools.count(1)
        self._current = 0
        self._is_changing = False
        self._subject: Client
        self._watching: set[asyncio.Task[None]] = set()

    async def set_up(self, kv: Client) -> None:
        async def create(name: str, **rights: object) -> None:
            try:
                await kv.access_add(name, timeout=self._timeout_s, **rights)  # type: ignore[arg-type]
            except Refused as refused:  # an earlier attempt may have succeeded
                if refused.code != "access_key_exists":
                    raise

        await insist(lambda: create(ANYBODY, admin=True))
        await insist(lambda: create(NAME, secret=SECRET))
        self._subject = self._connect(Credentials(NAME, SECRET))
        await self._change(kv, 0, Random(0))

    async def step(self, kv: Client, worker: int, chance: Random) -> None:
        kind = chance.random()
        number = max(1, self._current + chance.choice([1, 0, 0, -1, -2]))
        if kind < 0.25 and not self._is_changing:
            await self._change(kv, worker, chance)
        elif kind < 0.4:
            entry = self.history.begin(worker, Publish(number, b"%d" % next(self._values)))
            key = self._place(number) + b"told"
            put = await noted(entry, kv.put(key, entry.operation.value, timeout=self._timeout_s))
            if put is not None:
                entry.ok()
        elif kind < 0.5:
            task = asyncio.ensure_future(self._watch(worker, number, STAY_MAX_S * chance.random()))
            self._watching.add(task)
            task.add_done_callback(self._watching.discard)
        else:
            await self._use(worker, number, chance)

    def _place(self, number: int) -> bytes:
        return self._prefix + b"%d/" % number

    async def _change(self, kv: Client, worker: int, chance: Random) -> None:
        """Move the key's permissions to a new prefix, sometimes by removing and recreating the key."""
        self._is_changing = True
        number = next(self._numbers)
        entry = self.history.begin(worker, Change(number))
        places = [self._place(number)]

        async def replace() -> None:
            await kv.access_remove(NAME, timeout=self._timeout_s)
            await kv.access_add(NAME, read=places, write=places, secret=SECRET, timeout=self._timeout_s)

        try:
            if chance.random() < 0.2:
                await replace()
            else:
                await kv.access_change(NAME, read=places, write=places, timeout=self._timeout_s)
            entry.ok()
        except (Refused, Unavailable, OutcomeUnknown) as error:
            entry.unknown(error.code)  # the first of two requests may have taken effect
            await self._restore(kv)
        finally:
            self._current = number
            self._is_changing = False

    async def _restore(self, kv: Client) -> None:
        """Recreate the key in case a failed change removed it."""
        try:
            await kv.access_add(NAME, secret=SECRET, timeout=self._timeout_s)
        except (Refused, Unavailable, OutcomeUnknown):
            return

    async def _use(self, worker: int, number: int, chance: Random) -> None:
        subject, key = self._subject, self._place(number) + b"%d" % chance.randrange(3)
        calls: dict[str, Callable[[], Awaitable[object]]] = {
            "put": lambda: subject.put(key, b"", timeout=self._timeout_s),
            "add": lambda: subject.add(key + b"n", 1, timeout=self._timeout_s),
            "get": lambda: subject.get(key, timeout=self._timeout_s),
            "scan": lambda: subject.range(prefix=self._place(number), timeout=self._timeout_s),
        }
        how = chance.choice(list(calls))
        entry = self.history.begin(worker, Use(number, how))
        response = await noted(entry, calls[how](), answers=(DENIED,))
        if entry.is_failed or (entry.is_unknown and entry.reason):
            return
        entry.ok(not isinstance(response, Refused))

    async def _watch(self, worker: int, number: int, stay_s: float) -> None:
        watch = self._subject.watch(prefix=self._place(number), timeout=self._timeout_s)
        try:
            async with asyncio.timeout(stay_s):
                async for event in watch:
                    if event.key.endswith(b"told") and event.record is not None:
                        self.history.begin(worker, Seen(number, event.record.value)).ok()
        except (TimeoutError, Refused, Unavailable):
            return
        finally:
            await watch.close()

    async def finish(self, kv: Client) -> None:
        for task in tuple(self._watching):
            task.cancel()
        if self._watching:
            await asyncio.wait(self._watching)
        entry = await self._last_change(kv)
        async with asyncio.timeout(4 * self._timeout_s):
            while not entry.is_ok:
                entry = await self._last_change(kv)
        await self._subject.close()

    async def _last_change(self, kv: Client) -> Entry:
        await self._change(kv, -1, Random(1))
        return self.history.entries[-1]

    def check(self) -> None:
        check_access(self.history.entries)
