"""Visitor sessions, each with its own monitor and a client that uses the visitor's access key.

Rules

- The key's secret stays in this process's memory. The browser receives only a random token.
- A node verifies the key at every sign-in. The console has no list of keys.
- The console follows changes of membership through its visitors' clients, or without a key if the cluster allows it.
- One access key cannot evict another's sessions. At its limit, it loses its own oldest session.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import secrets
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from cachetools import TTLCache
from msgspec.structs import replace

from kvstore.client.client import Client
from kvstore.client.index_building import run_steps
from kvstore.client.submitter import expect
from kvstore.client.transport.cluster_pin import create_pin
from kvstore.client.transport.pool import Pool
from kvstore.client.transport.tls import create_client_tls
from kvstore.client.transport.url import Cluster, Credentials
from kvstore.console.addresses import AddressBook, MemberConnector
from kvstore.console.monitor import Monitor
from kvstore.protocol.errors import AccessDenied, KvError, Refused, Unavailable
from kvstore.protocol.limits import is_node_name
from kvstore.protocol.model import IndexList, SetIndex
from kvstore.protocol.secret import check_secret, hash_secret

SESSIONS_MAX: Final = 64  # each connects to every node, and sends ten small requests a second while active
SESSIONS_PER_KEY_MAX: Final = 8  # a few people with a few browsers
IDLE_TIMEOUT_S: Final = 30 * 60.0  # a visible auto-refreshing page counts as activity
LIFETIME_S: Final = 12 * 3600.0  # a long working day
# Secrets are unguessable. These limits only stop attackers from flooding the nodes through the console.
ATTEMPTS_MAX: Final = 10  # failed or pending sign-ins per address; enough for typing errors
ATTEMPTS_TTL_S: Final = 60.0
_PENDING_SIGN_INS_MAX: Final = 32  # across all addresses
_ADDRESSES_MAX: Final = 10_000  # about 2 MB
_TOKEN_BYTES: Final = 32
GUEST_REJECTIONS: Final = ("unauthenticated", "certificate_missing")
CHECK_INTERVAL_S: Final = 1.0  # less than it takes to replace a node
_CHECK_TIMEOUT_S: Final = 1.0  # the sign-in page waits for a check

_log = logging.getLogger("kvstore.console")


class Session:
    """A visitor's session. `name` is the access key's name (empty for a guest); `requests` counts those in flight."""

    def __init__(self, name: str, client: Client, *, is_read_only: bool) -> None:
        self.name = name
        self._is_read_only = is_read_only
        self.client = client
        self.monitor = Monitor(client)
        self.requests = 0
        self.started_at = self.last_used_at = time.monotonic()
        self._monitor_task = asyncio.create_task(self.monitor.run())
        self._drop_tasks: dict[SetIndex, asyncio.Task[None]] = {}

    @property
    def has_expired(self) -> bool:
        return time.monotonic() > min(self.last_used_at + IDLE_TIMEOUT_S, self.started_at + LIFETIME_S)

    async def start_drop(self, prefix: bytes, name: str) -> None:
        """Do the first step of dropping an index, and continue in the background. Raises `KvError`."""
        if self._is_read_only:
            raise AccessDenied(
                "a shared certificate is only for reading: sign in with a key, or use `kvstore index drop`"
            )
        request = SetIndex(prefix, name, None)
        remaining = expect(await self.client._submitter.write(request, None), IndexList).indexes
        if remaining and request not in self._drop_tasks:
            self._drop_tasks[request] = asyncio.create_task(self._finish_drop(request))

    async def _finish_drop(self, request: SetIndex) -> None:
        try:
            await run_steps(
                self.client._submitter, SetIndex(request.prefix, request.name, None, is_continued=True), None
            )
        except KvError as error:
            _log.warning("dropping the index '%s' stopped with %s: drop it again to resume", request.name, error.code)
        finally:
            del self._drop_tasks[request]

    async def close(self) -> None:
        tasks = [self._monitor_task, *self._drop_tasks.values()]
        for task in tasks:
            task.cancel()
        await self.client.close()
        await asyncio.wait(tasks)


class Sessions:
    """The console's session store.

    The access key in `cluster` is never used. Its certificate is used only for guests, and only with
    `share_certificate`. See `AddressBook` for `read_members`. Raises `ValueError` or `StartupError` if a certificate is
    unusable.
    """

    def __init__(
        self,
        cluster: Cluster,
        *,
        read_members: Callable[[], Sequence[str]] | None = None,
        share_certificate: bool = False,
        insecure: bool = False,
    ) -> None:
        self._addresses = AddressBook(cluster.addresses, read_members)
        self._cluster_pin = create_pin(cluster.cluster_file)  # shared, so that no sign-in reaches an unrelated cluster
        self._tls = create_client_tls(replace(cluster, certificate="", key=""))
        self._guest_tls = create_client_tls(cluster) if share_certificate else self._tls
        self._shares_certificate = share_certificate
        self._loopback_only = not (cluster.ca or insecure)
        self._sessions: dict[bytes, Session] = {}  # keyed by token hash, oldest first
        self._attempts: TTLCache[str, int] = TTLCache(_ADDRESSES_MAX, ATTEMPTS_TTL_S)
        self._pending_sign_ins = 0
        self._closing: set[asyncio.Task[None]] = set()
        self._guest: Client | None = None
        self._guest_error: KvError | None = None
        self._guest_checked_at = float("-inf")
        self._guest_lock = asyncio.Lock()

    async def check_guest(self) -> KvError | None:
        """Return the error that a guest would get, if any. The nodes are asked at most once per `CHECK_INTERVAL_S`."""
        async with self._guest_lock:
            if time.monotonic() - self._guest_checked_at >= CHECK_INTERVAL_S:
                try:
                    self._guest = self._guest or self._create_client(None)
                    self._addresses.learn(await self._guest.status(timeout=_CHECK_TIMEOUT_S))
                    self._guest_error = None
                except KvError as error:
                    self._guest_error = error
                    await self._close_guest()  # the next client starts from the latest addresses
                self._guest_checked_at = time.monotonic()
            return self._guest_error

    async def follow_members(self) -> None:
        """Update the nodes' addresses. Errors are left for the next sign-in or page to report."""
        with suppress(KvError):
            self._addresses.current()
        if self._guest_error is None or self._guest_error.code not in GUEST_REJECTIONS:
            await self.check_guest()
        if self._guest_error is None or not self._sessions:
            return
        newest = next(reversed(self._sessions.values()))
        try:
            self._addresses.learn(await newest.client.status(timeout=_CHECK_TIMEOUT_S))
        except KvError as error:
            if error.code == "unauthenticated":
                self.end(newest)

    async def sign_in(self, key: str | None, address: str) -> str:
        """Start a session for a visitor at IP `address`, and return its token.

        `key` is `NAME:SECRET`, or None for a guest. Raises `Unavailable` (`overloaded`) if a limit is reached, or any
        `KvError` from the nodes.
        """
        credentials = None if key is None else self._parse_credentials(key)
        network = _rate_limit_key(address)
        attempt_count = self._attempts.get(network, 0)
        if attempt_count >= ATTEMPTS_MAX or self._pending_sign_ins >= _PENDING_SIGN_INS_MAX:
            raise Unavailable("too many sign-in attempts; try again in a minute", code="overloaded")
        client = self._create_client(credentials)
        self._attempts[network] = attempt_count + 1
        name = "" if credentials is None else credentials.name
        self._pending_sign_ins += 1
        try:
            self._addresses.learn(await client.status())  # any node can verify the key, even without a leader
            self._make_room(name)
        except BaseException:
            await client.close()
            raise
        finally:
            self._pending_sign_ins -= 1
        self._attempts[network] = max(0, self._attempts.get(network, 0) - 1)
        token = secrets.token_urlsafe(_TOKEN_BYTES)
        self._sessions[hash_secret(token)] = Session(name, client, is_read_only=self._shares_certificate and not name)
        return token

    def use(self, token: str) -> Session | None:
        """Return the token's session and reset its idle timer, or None if it is unknown or expired."""
        session = self._sessions.get(hash_secret(token)) if token.isascii() else None
        if session is None or session.has_expired:
            return None
        session.last_used_at = time.monotonic()
        return session

    def end(self, *sessions: Session | None) -> None:
        """End sessions immediately, and close their connections in the background."""
        for token_hash, session in tuple(self._sessions.items()):
            if session in sessions:
                del self._sessions[token_hash]
                task = asyncio.create_task(session.close())
                self._closing.add(task)
                task.add_done_callback(self._closing.discard)

    def end_expired(self) -> None:
        self.end(*(session for session in self._sessions.values() if session.has_expired))

    async def close(self) -> None:
        self.end(*self._sessions.values())
        await asyncio.gather(*self._closing, self._close_guest())

    async def _close_guest(self) -> None:
        guest, self._guest = self._guest, None
        if guest is not None:
            await guest.close()

    def _create_client(self, credentials: Credentials | None) -> Client:
        tls = self._guest_tls if credentials is None else self._tls
        connector = MemberConnector(self._addresses, lambda: pool.next_id(), tls)
        client = Client(
            self._addresses.current(), cluster_pin=self._cluster_pin, credentials=credentials, connector=connector
        )
        pool: Pool = client._submitter.loop_state().pool  # the connector shares its frame ids
        return client

    def _parse_credentials(self, key: str) -> Credentials:
        name, _, secret = key.removeprefix("\ufeff").strip().partition(":")
        with suppress(ValueError):  # its advice is for someone who chooses a secret
            if is_node_name(name):
                return Credentials(name, check_secret(secret), self._loopback_only)
        raise Refused("this is not an access key: enter the whole key as NAME:SECRET, without the rest of its URL")

    def _make_room(self, name: str) -> None:
        self.end_expired()
        key_sessions = [session for session in self._sessions.values() if session.name == name]
        if len(key_sessions) >= SESSIONS_PER_KEY_MAX or (key_sessions and len(self._sessions) >= SESSIONS_MAX):
            self.end(key_sessions[0])
        if len(self._sessions) >= SESSIONS_MAX:
            raise Unavailable(
                f"{SESSIONS_MAX} visitors are signed in; try again later, or start another console", code="overloaded"
            )


def _rate_limit_key(address: str) -> str:
    """Return an IPv4 address unchanged, or the /56 prefix of an IPv6 address, which one household controls."""
    ip = ipaddress.ip_address(address)
    return address if ip.version == 4 else ip.packed[:7].hex()
