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
from tests.support.workloads.base import retry, try_call

NAME = "subject"
SECRET = "secret-of-the-subject-of-this-workload"
DENIED = "access_denied"
# Long enough for the permissions to change several times during a watch.
WATCH_DURATION_MAX_S = 4.0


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
        self._current_number = 0
        self._is_changing = False
        self._subject: Client
        self._watch_tasks: set[asyncio.Task[None]] = set()

    async def set_up(self, kv: Client) -> None:
        async def create(name: str, **permissions: object) -> None:
            try:
                await kv.access_add(name, timeout=self._timeout_s, **permissions)  # type: ignore[arg-type]
            except Refused as error:  # an earlier attempt may have succeeded
                if error.code != "access_key_exists":
                    raise

        await retry(lambda: create(ANYBODY, admin=True))
        await retry(lambda: create(NAME, secret=SECRET))
        self._subject = self._connect(Credentials(NAME, SECRET))
        await self._change(kv, 0, Random(0))

    async def step(self, kv: Client, worker: int, rng: Random) -> None:
        roll = rng.random()
        number = max(1, self._current_number + rng.choice([1, 0, 0, -1, -2]))
        if roll < 0.25 and not self._is_changing:
            await self._change(kv, worker, rng)
        elif roll < 0.4:
            entry = self.history.begin(worker, Publish(number, b"%d" % next(self._values)))
            key = self._numbered_prefix(number) + b"told"
            put = await try_call(entry, kv.put(key, entry.operation.value, timeout=self._timeout_s))
            if put is not None:
                entry.ok()
        elif roll < 0.5:
            task = asyncio.ensure_future(self._watch(worker, number, WATCH_DURATION_MAX_S * rng.random()))
            self._watch_tasks.add(task)
            task.add_done_callback(self._watch_tasks.discard)
        else:
            await self._use(worker, number, rng)

    def _numbered_prefix(self, number: int) -> bytes:
        return self._prefix + b"%d/" % number

    async def _change(self, kv: Client, worker: int, rng: Random) -> None:
        """Move the key's permissions to a new prefix, sometimes by removing and recreating the key."""
        self._is_changing = True
        number = next(self._numbers)
        entry = self.history.begin(worker, Change(number))
        prefixes = [self._numbered_prefix(number)]

        async def replace() -> None:
            await kv.access_remove(NAME, timeout=self._timeout_s)
            await kv.access_add(NAME, read=prefixes, write=prefixes, secret=SECRET, timeout=self._timeout_s)

        try:
            if rng.random() < 0.2:
                await replace()
            else:
                await kv.access_change(NAME, read=prefixes, write=prefixes, timeout=self._timeout_s)
            entry.ok()
        except (Refused, Unavailable, OutcomeUnknown) as error:
            entry.unknown(error.code)  # the first of two requests may have taken effect
            await self._restore(kv)
        finally:
            self._current_number = number
            self._is_changing = False

    async def _restore(self, kv: Client) -> None:
        """Recreate the key in case a failed change removed it."""
        try:
            await kv.access_add(NAME, secret=SECRET, timeout=self._timeout_s)
        except (Refused, Unavailable, OutcomeUnknown):
            return

    async def _use(self, worker: int, number: int, rng: Random) -> None:
        subject = self._subject
        key = self._numbered_prefix(number) + b"%d" % rng.randrange(3)
        calls: dict[str, Callable[[], Awaitable[object]]] = {
            "put": lambda: subject.put(key, b"", timeout=self._timeout_s),
            "add": lambda: subject.add(key + b"n", 1, timeout=self._timeout_s),
            "get": lambda: subject.get(key, timeout=self._timeout_s),
            "scan": lambda: subject.range(prefix=self._numbered_prefix(number), timeout=self._timeout_s),
        }
        method = rng.choice(list(calls))
        entry = self.history.begin(worker, Use(number, method))
        response = await try_call(entry, calls[method](), expected_codes=(DENIED,))
        if entry.is_failed or (entry.is_unknown and entry.reason):
            return
        entry.ok(not isinstance(response, Refused))

    async def _watch(self, worker: int, number: int, duration_s: float) -> None:
        watch = self._subject.watch(prefix=self._numbered_prefix(number), timeout=self._timeout_s)
        try:
            async with asyncio.timeout(duration_s):
                async for event in watch:
                    if event.key.endswith(b"told") and event.record is not None:
                        self.history.begin(worker, Seen(number, event.record.value)).ok()
        except (TimeoutError, Refused, Unavailable):
            return
        finally:
            await watch.close()

    async def finish(self, kv: Client) -> None:
        for task in tuple(self._watch_tasks):
            task.cancel()
        if self._watch_tasks:
            await asyncio.wait(self._watch_tasks)
        entry = await self._final_change(kv)
        async with asyncio.timeout(4 * self._timeout_s):
            while not entry.is_ok:
                entry = await self._final_change(kv)
        await self._subject.close()

    async def _final_change(self, kv: Client) -> Entry:
        await self._change(kv, -1, Random(1))
        return self.history.entries[-1]

    def check(self) -> None:
        check_access(self.history.entries)
