"""Adapters for kvstore's clients and embedded store."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import cached_property
from typing import Any

import kvstore
from bench.features.store import HANDLERS, PAGE_RECORDS, TTL_S, Blocking, Group, Records, Store, Transfer

_TIMEOUT_S = 60.0  # bulk writes take seconds on a busy machine


class Client(Store):
    _connect: Callable[..., Any] = staticmethod(kvstore.connect)

    async def open(self) -> None:
        self._kv = self._connect(self.setup.address, timeout_s=_TIMEOUT_S)
        await self._start()
        if self.setup.group is Group.INDEXED:
            indexes = {"reference": kvstore.Unique("reference"), "account": kvstore.Index("account", "number")}
            self._transfers = self._kv.collection("transfers", Transfer, indexes=indexes)
            await self.mode.result(self._transfers.build_indexes())

    async def _start(self) -> None:
        await self._kv.start()

    async def close(self) -> None:
        await self.mode.result(self._kv.close())

    async def get_each(self, keys: Sequence[bytes]) -> list[bytes]:
        get = self._kv.get
        return [(await get(key)).value for key in keys]

    async def get_many(self, keys: Sequence[bytes]) -> list[bytes]:
        return [record.value for record in await self.mode.result(self._kv.get_many(keys))]

    async def put_each(self, records: Records) -> None:
        for key, value in records:
            await self.mode.result(self._kv.put(key, value))

    async def put_with_ttl(self, key: bytes, value: bytes) -> None:
        await self.mode.result(self._kv.put(key, value, ttl=TTL_S))

    async def put_atomically(self, records: Records) -> None:
        await self.mode.result(self._kv.txn(success=[kvstore.Put(key, value) for key, value in records]))

    async def put_many(self, records: Records) -> None:
        await self.mode.result(self._kv.put_many(records))

    async def increment(self, key: bytes) -> None:
        async def body(txn: kvstore.Transaction) -> None:
            txn.put(key, b"%d" % (int((await txn.get(key, b"0")).value) + 1))

        await self._kv.run_transaction(body)

    async def scan(self, prefix: bytes, reverse: bool) -> list[bytes]:
        return [record.value async for record in self._kv.scan(prefix=prefix, reverse=reverse)]

    async def page(self, prefix: bytes, start: bytes, reverse: bool) -> list[bytes]:
        page = await self.mode.result(self._kv.page(prefix, start=start, limit=PAGE_RECORDS, reverse=reverse))
        return [record.value for record in page.records]

    async def count(self, prefix: bytes) -> int:
        return int((await self.mode.result(self._kv.range(prefix=prefix, count_only=True))).count)

    async def delete_prefix(self, prefix: bytes) -> int:
        return int((await self.mode.result(self._kv.delete_prefix(prefix))).deleted)

    @asynccontextmanager
    async def watch(self, key: bytes) -> AsyncIterator[Callable[[], Awaitable[bytes]]]:
        async def next_value() -> bytes:
            return bytes((await anext(events)).record.value)

        async with self._kv.watch(key) as events:
            yield next_value

    async def lock(self, name: bytes) -> Callable[[], AbstractAsyncContextManager[object]]:
        return lambda: self._kv.lock(name)

    async def insert_each(self, transfers: Sequence[Transfer]) -> None:
        for transfer in transfers:
            await self.mode.result(self._transfers.put(transfer.number, transfer))

    async def insert_many(self, transfers: Sequence[Transfer]) -> None:
        await self.mode.result(self._transfers.put_many((transfer.number, transfer) for transfer in transfers))

    async def look_up_each(self, references: Sequence[str]) -> list[str]:
        get = self._transfers.by("reference").get
        return [(await get(reference)).text for reference in references]

    async def index_page(self, account: int) -> list[str]:
        page = await self.mode.result(self._transfers.by("account").page(prefix=account, limit=PAGE_RECORDS))
        return [item.value.text for item in page.records]

    @cached_property
    def _jobs(self) -> Any:
        return self._kv.queue("jobs", str)

    async def enqueue(self, text: str) -> None:
        await self._jobs.put(text)

    async def enqueue_many(self, texts: Sequence[str]) -> None:
        await asyncio.gather(*map(self.enqueue, texts))

    async def work(self, handle: Callable[[str], None]) -> None:
        async def handler(_: kvstore.Transaction, job: kvstore.TypedJob[str]) -> None:
            handle(job.value)

        await self._jobs.work(handler, at_once=HANDLERS)

    async def count_jobs(self) -> int:
        return int((await self._jobs.counts()).due)


class BlockingClient(Client):
    mode = Blocking()
    _connect: Callable[..., Any] = staticmethod(kvstore.connect_sync)

    async def _start(self) -> None:
        """Do nothing, because a blocking client is ready when it is created."""

    async def get_each(self, keys: Sequence[bytes]) -> list[bytes]:
        get = self._kv.get
        return [get(key).value for key in keys]

    async def increment(self, key: bytes) -> None:
        self._kv.run_transaction(lambda txn: txn.put(key, b"%d" % (int(txn.get(key, b"0").value) + 1)))

    async def scan(self, prefix: bytes, reverse: bool) -> list[bytes]:
        return [record.value for record in self._kv.scan(prefix=prefix, reverse=reverse)]

    @asynccontextmanager
    async def watch(self, key: bytes) -> AsyncIterator[Callable[[], Awaitable[bytes]]]:
        with self._kv.watch(key) as events:
            yield lambda: self.mode.result(next(events).record.value)

    async def lock(self, name: bytes) -> Callable[[], AbstractAsyncContextManager[object]]:
        @asynccontextmanager
        async def hold() -> AsyncIterator[None]:
            with self._kv.lock(name):
                yield

        return hold

    async def look_up_each(self, references: Sequence[str]) -> list[str]:
        get = self._transfers.by("reference").get
        return [get(reference).text for reference in references]


class Embedded(Client):
    _connect = staticmethod(kvstore.open_embedded)


class BlockingEmbedded(BlockingClient):
    _connect = staticmethod(kvstore.open_embedded_sync)
