"""Adapters for etcd, SQLite and a queue on PostgreSQL. Each imports its library when it is opened."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from importlib import import_module
from typing import Any

from msgspec.structs import astuple

from bench.features.store import HANDLERS, PAGE_RECORDS, TTL_S, Blocking, Group, Records, Store, Transfer
from bench.peers import postgres_server
from kvstore import prefix_end

ETCD_OPERATIONS_MAX = 1000  # in a transaction, as in our `put_many`
_ETCD_BATCH_BYTES = 1 << 20  # a request may have 1.5 MiB
_GRPC_OPTIONS = {"grpc.max_receive_message_length": -1}


class Aetcd(Store):
    """Calls the library's gRPC stubs, which are faster than its methods, and can limit and count a range."""

    async def open(self) -> None:
        self._rpc = import_module("aetcd.rpc")
        self._client = import_module("aetcd").Client(*self.setup.address.split(":"), options=_GRPC_OPTIONS)
        await self._client.connect()

    async def close(self) -> None:
        await self.mode.result(self._client.close())

    async def get_each(self, keys: Sequence[bytes]) -> list[bytes]:
        return [(await self._range(key=key)).kvs[0].value for key in keys]

    async def get_many(self, keys: Sequence[bytes]) -> list[bytes]:
        result = await self._txn(success=[{"request_range": {"key": key}} for key in keys])
        return [response.response_range.kvs[0].value for response in result.responses]

    async def put_each(self, records: Records) -> None:
        for key, value in records:
            await self.mode.result(self._client.kvstub.Put(self._rpc.PutRequest(key=key, value=value)))

    async def put_with_ttl(self, key: bytes, value: bytes) -> None:
        request = self._rpc.PutRequest(key=key, value=value, lease=await self._grant_lease())
        await self.mode.result(self._client.kvstub.Put(request))

    async def put_atomically(self, records: Records) -> None:
        await self._txn(success=[{"request_put": {"key": key, "value": value}} for key, value in records])

    async def put_many(self, records: Records) -> None:
        batch = min(ETCD_OPERATIONS_MAX, _ETCD_BATCH_BYTES // sum(map(len, records[0])))
        for start in range(0, len(records), batch):
            await self.put_atomically(records[start : start + batch])

    async def increment(self, key: bytes) -> None:
        (record,) = (await self._range(key=key)).kvs
        while True:
            result = await self._txn(
                compare=[{"key": key, "target": "MOD", "mod_revision": record.mod_revision}],
                success=[{"request_put": {"key": key, "value": b"%d" % (int(record.value) + 1)}}],
                failure=[{"request_range": {"key": key}}],
            )
            if result.succeeded:
                return
            (record,) = result.responses[0].response_range.kvs

    async def scan(self, prefix: bytes, reverse: bool) -> list[bytes]:
        # One request is fastest, because etcd counts the rest of the range for every page.
        return await self._values(prefix, prefix, reverse, limit=0)

    async def page(self, prefix: bytes, start: bytes, reverse: bool) -> list[bytes]:
        return await self._values(prefix, start, reverse, PAGE_RECORDS)

    async def count(self, prefix: bytes) -> int:
        return int((await self._range(key=prefix, range_end=prefix_end(prefix), count_only=True)).count)

    async def delete_prefix(self, prefix: bytes) -> int:
        return int((await self.mode.result(self._client.delete_prefix(prefix))).deleted)

    @asynccontextmanager
    async def watch(self, key: bytes) -> AsyncIterator[Callable[[], Awaitable[bytes]]]:
        async def next_value() -> bytes:
            return bytes((await anext(events)).kv.value)

        watch = await self._client.watch(key)
        events = aiter(watch)
        yield next_value
        await watch.cancel()

    async def lock(self, name: bytes) -> Callable[[], AbstractAsyncContextManager[object]]:
        """Use the server's lock service, which wakes one waiter. The libraries' own locks wake all of them."""
        # The libraries lack this service's messages, so these are others with the same field numbers and types.
        request = self._rpc.LeaseTimeToLiveResponse(ID=await self._grant_lease()).SerializeToString()
        request += self._rpc.RangeRequest(key=name).SerializeToString()
        lock = self._client.channel.unary_unary("/v3lockpb.Lock/Lock")
        unlock = self._client.channel.unary_unary("/v3lockpb.Lock/Unlock")

        @asynccontextmanager
        async def hold() -> AsyncIterator[None]:
            key = self._rpc.PutRequest.FromString(await self.mode.result(lock(request))).value
            yield
            await self.mode.result(unlock(self._rpc.RangeRequest(key=key).SerializeToString()))

        return hold

    async def _values(self, prefix: bytes, start: bytes, reverse: bool, limit: int) -> list[bytes]:
        order = "DESCEND" if reverse else "NONE"
        result = await self._range(key=start, range_end=prefix_end(prefix), limit=limit, sort_order=order)
        return [record.value for record in result.kvs]

    async def _grant_lease(self) -> int:
        return int((await self.mode.result(self._client.lease(TTL_S))).id)

    def _range(self, **fields: object) -> Awaitable[Any]:
        return self.mode.result(self._client.kvstub.Range(self._rpc.RangeRequest(**fields)))

    def _txn(self, **fields: object) -> Awaitable[Any]:
        return self.mode.result(self._client.kvstub.Txn(self._rpc.TxnRequest(**fields)))


class PythonEtcd3(Aetcd):
    mode = Blocking()

    async def open(self) -> None:
        self._rpc = import_module("etcd3.etcdrpc")
        self._client = import_module("etcd3").client(*self.setup.address.split(":"), grpc_options=_GRPC_OPTIONS.items())

    @asynccontextmanager
    async def watch(self, key: bytes) -> AsyncIterator[Callable[[], Awaitable[bytes]]]:
        events, cancel = self._client.watch(key)
        yield lambda: self.mode.result(next(events).value)
        cancel()


class Sqlite(Store):
    """Calls `sqlite3` directly, which is also the fastest way for an asyncio program."""

    mode = Blocking()
    _PUT = "INSERT INTO records VALUES (?, ?) ON CONFLICT DO UPDATE SET value = excluded.value"
    _INSERT = "INSERT INTO transfers VALUES (?, ?, ?, ?)"
    _RANGE = "FROM records WHERE key >= ? AND key < ?"

    async def open(self) -> None:
        self._database = sqlite3.connect(self.setup.address, isolation_level=None)
        self._execute = self._database.cursor().execute
        # SQLite advises against WITHOUT ROWID for large rows.
        layout = "" if self.setup.group is Group.LARGE_VALUES else "WITHOUT ROWID"
        self._database.executescript(f"""
            PRAGMA journal_mode = WAL;
            PRAGMA synchronous = FULL;
            PRAGMA cache_size = -65536;
            CREATE TABLE IF NOT EXISTS records (key BLOB PRIMARY KEY, value BLOB) {layout};
        """)
        if self.setup.group is Group.INDEXED:
            self._database.executescript("""
                CREATE TABLE IF NOT EXISTS transfers (number INTEGER PRIMARY KEY, reference UNIQUE, account, text);
                CREATE INDEX IF NOT EXISTS by_account ON transfers (account);
            """)

    async def close(self) -> None:
        self._database.close()

    async def get_each(self, keys: Sequence[bytes]) -> list[bytes]:
        execute = self._execute
        return [execute("SELECT value FROM records WHERE key = ?", (key,)).fetchone()[0] for key in keys]

    async def get_many(self, keys: Sequence[bytes]) -> list[bytes]:
        values = dict(self._execute(f"SELECT key, value FROM records WHERE key IN ({','.join('?' * len(keys))})", keys))
        return [values[key] for key in keys]

    async def put_each(self, records: Records) -> None:
        for record in records:
            self._execute(self._PUT, record)

    async def put_atomically(self, records: Records) -> None:
        self._execute("BEGIN")
        self._database.executemany(self._PUT, records)
        self._execute("COMMIT")

    put_many = put_atomically

    async def increment(self, key: bytes) -> None:
        self._execute("BEGIN IMMEDIATE")
        (value,) = await self.get_each([key])
        self._execute(self._PUT, (key, b"%d" % (int(value) + 1)))
        self._execute("COMMIT")

    async def scan(self, prefix: bytes, reverse: bool) -> list[bytes]:
        return self._values(prefix, prefix, reverse, limit=-1)

    async def page(self, prefix: bytes, start: bytes, reverse: bool) -> list[bytes]:
        return self._values(prefix, start, reverse, PAGE_RECORDS)

    async def count(self, prefix: bytes) -> int:
        return int(self._execute(f"SELECT count(*) {self._RANGE}", (prefix, prefix_end(prefix))).fetchone()[0])

    async def delete_prefix(self, prefix: bytes) -> int:
        return self._execute(f"DELETE {self._RANGE}", (prefix, prefix_end(prefix))).rowcount

    async def insert_each(self, transfers: Sequence[Transfer]) -> None:
        for transfer in transfers:
            self._execute(self._INSERT, astuple(transfer))

    async def insert_many(self, transfers: Sequence[Transfer]) -> None:
        self._execute("BEGIN")
        self._database.executemany(self._INSERT, map(astuple, transfers))
        self._execute("COMMIT")

    async def look_up_each(self, references: Sequence[str]) -> list[str]:
        execute = self._execute
        return [execute("SELECT * FROM transfers WHERE reference = ?", (text,)).fetchone()[3] for text in references]

    async def index_page(self, account: int) -> list[str]:
        query = "SELECT * FROM transfers WHERE account = ? ORDER BY number LIMIT ?"
        return [row[3] for row in self._execute(query, (account, PAGE_RECORDS))]

    def _values(self, prefix: bytes, start: bytes, reverse: bool, limit: int) -> list[bytes]:
        query = f"SELECT key, value {self._RANGE} ORDER BY key {'DESC' if reverse else 'ASC'} LIMIT ?"
        return [value for _, value in self._execute(query, (start, prefix_end(prefix), limit))]


class PostgresQueue(Store):
    """Each handler has a connection, and claims jobs with SKIP LOCKED. A notification wakes one idle handler."""

    _ENQUEUE = "WITH job AS (INSERT INTO jobs (text) VALUES ($1)) SELECT pg_notify('jobs', '')"
    _CLAIM = (
        "DELETE FROM jobs WHERE id = (SELECT id FROM jobs ORDER BY id FOR UPDATE SKIP LOCKED LIMIT 1) RETURNING text"
    )

    async def open(self) -> None:
        self._producer = await self._connect()
        await self._producer.execute("CREATE TABLE IF NOT EXISTS jobs (id bigserial PRIMARY KEY, text text)")

    async def _connect(self) -> Any:
        asyncpg = import_module("asyncpg")
        return await asyncpg.connect(
            host=self.setup.address, user=postgres_server.USER, database=postgres_server.DATABASE
        )

    async def close(self) -> None:
        await self._producer.close()

    async def enqueue(self, text: str) -> None:
        await self._producer.execute(self._ENQUEUE, text)

    async def enqueue_many(self, texts: Sequence[str]) -> None:
        await self._producer.executemany(self._ENQUEUE, zip(texts))

    async def work(self, handle: Callable[[str], None]) -> None:
        notifications = asyncio.Semaphore(0)

        async def run_handler(connection: Any) -> None:
            while True:
                async with connection.transaction():
                    if (text := await connection.fetchval(self._CLAIM)) is not None:
                        handle(text)
                if text is None:
                    await notifications.acquire()

        # The connections are not reused, because a cancellation can leave one in a transaction.
        async with AsyncExitStack() as stack:
            connections = []
            for _ in range(HANDLERS + 1):
                connections.append(await self._connect())
                stack.callback(connections[-1].terminate)
                await connections[-1].execute("SELECT FROM jobs LIMIT 1")  # a new backend loads its catalog
            await connections.pop().add_listener("jobs", lambda *_: notifications.release())
            async with asyncio.TaskGroup() as tasks:
                for connection in connections:
                    tasks.create_task(run_handler(connection))

    async def count_jobs(self) -> int:
        return int(await self._producer.fetchval("SELECT count(*) FROM jobs"))
