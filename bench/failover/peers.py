"""etcd and Patroni, each with a client that knows all nodes and quickly retries an idempotent write on the next."""

from __future__ import annotations

import asyncio
from base64 import b64decode, b64encode
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

from bench.common.processes import run_tool
from bench.failover.trial import Client, WriteFailed
from bench.peers import patroni
from bench.peers.etcd import Etcd, LoadSettings, installed_version
from bench.peers.postgres_server import find_program
from bench.rig.patience import PATIENCE_S
from kvstore.protocol import defaults

# Far shorter than a deployment could afford, so that the client adds little to a pause.
_ETCD_ATTEMPT_TIMEOUT_S = 0.03
_PATRONI_ATTEMPT_TIMEOUT_S = 0.1  # a new connection has to start a process
_RETRY_DELAY_S = 0.01  # keeps rejected attempts from taking CPU time from the recovery
# Unlike DO NOTHING, the update makes a retry wait for a standby too.
_INSERT = "INSERT INTO writes VALUES ($1) ON CONFLICT (number) DO UPDATE SET number = excluded.number"


class _RetryingWriter:
    """Tries the nodes in turn for as long as our client would. `address` is the node that last accepted a write."""

    def __init__(
        self,
        addresses: Sequence[str],
        attempt: Callable[[str, int], Awaitable[None]],
        attempt_timeout_s: float,
        *errors: type[Exception],
    ) -> None:
        self.address = addresses[0]
        self._addresses = addresses
        self._attempt = attempt
        self._attempt_timeout_s = attempt_timeout_s
        self._errors: tuple[type[Exception], ...] = (OSError, *errors)  # includes TimeoutError

    async def write(self, number: int) -> None:
        clock = asyncio.get_running_loop().time
        deadline = clock() + defaults.TIMEOUT_S
        address = self.address
        while True:
            try:
                async with asyncio.timeout(self._attempt_timeout_s):
                    await self._attempt(address, number)
            except self._errors as error:
                if clock() > deadline:
                    raise WriteFailed from error
                address = self._addresses[self._addresses.index(address) - 1]
                await asyncio.sleep(_RETRY_DELAY_S)
            else:
                self.address = address
                return


class EtcdPeer:
    """Each write creates a key unless it exists, through the JSON gateway. The key's version counts its writes."""

    def __init__(self, *arguments: str) -> None:
        self._arguments = arguments

    def version(self) -> str:
        return installed_version()

    def start(self, directory: Path, cleanup: ExitStack) -> None:
        self._etcd = _start_etcd(directory, cleanup, self._arguments)

    def leader_pids(self) -> list[int]:
        self._etcd.check(revision_before=0, puts=0)
        return [self._etcd.pids[self._etcd.leader]]

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Client]:
        async def call(address: str, method: str, **request: object) -> Any:
            async with session.post(f"http://{address}/v3/kv/{method}", json=request) as response:
                return await response.json()

        async def attempt(address: str, number: int) -> None:
            key = b64encode(b"%d" % number).decode()
            is_new = {"key": key, "target": "VERSION", "result": "EQUAL", "version": 0}
            await call(address, "txn", compare=[is_new], success=[{"request_put": {"key": key}}])

        async def read_back() -> Counter[int]:
            unbounded = b64encode(b"\0").decode()
            response = await call(writer.address, "range", key=unbounded, range_end=unbounded)
            return Counter({int(b64decode(record["key"])): int(record["version"]) for record in response["kvs"]})

        writer = _RetryingWriter(list(self._etcd.pids), attempt, _ETCD_ATTEMPT_TIMEOUT_S, aiohttp.ClientError)
        async with aiohttp.ClientSession(raise_for_status=True) as session:
            yield Client(writer.write, read_back)


class PatroniPeer:
    """Each write inserts a row. Patroni's etcd cluster is never hit, as if it had its own machines."""

    def version(self) -> str:
        return f"{_version_line(patroni.program())}, {_version_line(find_program('postgres'))}"

    def start(self, directory: Path, cleanup: ExitStack) -> None:
        etcd = _start_etcd(directory, cleanup)
        self._nodes = patroni.start_cluster(directory, list(etcd.pids), cleanup)
        self._nodes[0].sql("CREATE TABLE writes (number bigint PRIMARY KEY)")

    def leader_pids(self) -> list[int]:
        return next(node for node in self._nodes if node.has_role("primary")).pids()

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Client]:
        import asyncpg  # `make run` does not install it, and other commands must start without it

        idle_connections: defaultdict[str, list[asyncpg.Connection]] = defaultdict(list)

        async def query(url: str, statement: str, *arguments: int) -> Any:
            idle = idle_connections[url]
            connection = idle.pop() if idle else await asyncpg.connect(url)
            try:
                rows = await connection.fetch(statement, *arguments)
            except asyncpg.ReadOnlySQLTransactionError:  # stay connected to a standby, which may be promoted
                idle.append(connection)
                raise
            except BaseException:
                connection.terminate()
                raise
            idle.append(connection)
            return rows

        async def attempt(url: str, number: int) -> None:
            await query(url, _INSERT, number)

        async def read_back() -> Counter[int]:
            return Counter(row["number"] for row in await query(writer.address, "SELECT number FROM writes"))

        errors = asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError
        writer = _RetryingWriter([node.url for node in self._nodes], attempt, _PATRONI_ATTEMPT_TIMEOUT_S, *errors)
        try:
            yield Client(writer.write, read_back)
        finally:
            for connections in idle_connections.values():
                for connection in connections:
                    connection.terminate()


def _start_etcd(directory: Path, cleanup: ExitStack, arguments: Sequence[str] = ()) -> Etcd:
    etcd = Etcd(LoadSettings(keys=0, warmup_s=0, window_s=0))
    cleanup.callback(etcd.stop)
    etcd.start(directory, *arguments)
    return etcd


def _version_line(program: str) -> str:
    return run_tool([program, "--version"], timeout_s=PATIENCE_S).splitlines()[0]
