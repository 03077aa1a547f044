"""The sessions of visitors. Each is a client with the visitor's access key, and a monitor that uses this client.

Rules

- The secret of the key stays in the memory of this process. The browser only gets a random token.
- A node checks the key at each sign-in. The console itself knows no key.
- One access key cannot push out the sessions of another: beyond its own limit, it loses its own oldest session.
"""

from __future__ import annotations

import asyncio
import ipaddress
import secrets
import time
from typing import Final

from cachetools import TTLCache
from msgspec.structs import replace

from kvstore.client.client import Client
from kvstore.client.transport.tls import tls_of
from kvstore.client.transport.url import Cluster, Credentials
from kvstore.console.monitor import Monitor
from kvstore.protocol.errors import Refused, Unavailable
from kvstore.protocol.limits import is_node_name
from kvstore.protocol.secret import check_secret, hash_of

SESSIONS_MAX: Final = 64  # each has a connection to every node, and sends ten small requests a second while it is used
SESSIONS_OF_KEY_MAX: Final = 8  # a few people with a few browsers
IDLE_S: Final = 30 * 60.0  # a page that keeps itself up to date counts as use, while it can be seen
LIFE_S: Final = 12 * 3600.0  # a long day of work
# Nobody can guess a secret. These limits keep strangers from using the console to flood the nodes with connections.
ATTEMPTS_MAX: Final = 10  # from one address, of those that failed or still run. A person mistypes less often
ATTEMPTS_KEPT_S: Final = 60.0
_CHECKS_MAX: Final = 32  # sign-ins that wait for the nodes, from all addresses
_ADDRESSES_MAX: Final = 10_000  # about 2 MB
_TOKEN_BYTES: Final = 32


class Session:
    """`name` is that of the access key, or empty for a visitor without one. `requests` counts those that run now."""

    def __init__(self, name: str, client: Client) -> None:
        self.name = name
        self.client = client
        self.monitor = Monitor(client)
        self.requests = 0
        self.began_s = self.used_s = time.monotonic()
        self._monitoring = asyncio.create_task(self.monitor.run())

    @property
    def has_expired(self) -> bool:
        return time.monotonic() > min(self.used_s + IDLE_S, self.began_s + LIFE_S)

    async def close(self) -> None:
        self._monitoring.cancel()
        await self.client.close()
        await asyncio.wait([self._monitoring])


class Sessions:
    """All sessions of a console.

    Of `cluster`, the access key is never used. Its certificate is used only with `shares_certificate`, for visitors
    without a key. Raises `ValueError` and `StartupError` if a certificate cannot be used.
    """

    def __init__(self, cluster: Cluster, *, shares_certificate: bool = False, insecure: bool = False) -> None:
        self._cluster = cluster
        self._tls = tls_of(replace(cluster, certificate="", key=""))
        self._guest_tls = tls_of(cluster) if shares_certificate else self._tls
        self._stays_here = not (cluster.ca or insecure)
        self._sessions: dict[bytes, Session] = {}  # by the hash of the token, the oldest first
        self._attempts: TTLCache[str, int] = TTLCache(_ADDRESSES_MAX, ATTEMPTS_KEPT_S)
        self._checks = 0
        self._closing: set[asyncio.Task[None]] = set()

    async def sign_in(self, key: str | None, address: str) -> str:
        """Begin a session, and return its token. `key` is `NAME:SECRET`, or None for a visitor without a key.
        `address` is the visitor's IP address.

        Raises `Unavailable` with the code `overloaded` at a limit, and any `KvError` with which the nodes respond.
        """
        credentials = None if key is None else self._credentials(key)
        network = _network_of(address)
        attempts = self._attempts.get(network, 0)
        if attempts >= ATTEMPTS_MAX or self._checks >= _CHECKS_MAX:
            raise Unavailable("there were too many attempts to sign in; try again in a minute", code="overloaded")
        self._attempts[network] = attempts + 1
        client = Client(
            self._cluster.addresses,
            cluster_file=self._cluster.cluster_file,
            credentials=credentials,
            tls=self._guest_tls if credentials is None else self._tls,
        )
        name = "" if credentials is None else credentials.name
        self._checks += 1
        try:
            await client.status()  # any node checks the key, even if there is no leader
            self._make_room(name)
        except BaseException:
            await client.close()
            raise
        finally:
            self._checks -= 1
        self._attempts[network] = max(0, self._attempts.get(network, 0) - 1)
        token = secrets.token_urlsafe(_TOKEN_BYTES)
        self._sessions[hash_of(token)] = Session(name, client)
        return token

    def use(self, token: str) -> Session | None:
        """Return the session of a token, or None if it has none any more."""
        session = self._sessions.get(hash_of(token)) if token.isascii() else None
        if session is None or session.has_expired:
            return None
        session.used_s = time.monotonic()
        return session

    def end(self, *ended: Session | None) -> None:
        """End sessions at once. Their connections close a moment later."""
        for hashed, session in tuple(self._sessions.items()):
            if session in ended:
                del self._sessions[hashed]
                closing = asyncio.create_task(session.close())
                self._closing.add(closing)
                closing.add_done_callback(self._closing.discard)

    def end_expired(self) -> None:
        self.end(*(session for session in self._sessions.values() if session.has_expired))

    async def close(self) -> None:
        self.end(*self._sessions.values())
        await asyncio.gather(*self._closing)

    def _credentials(self, key: str) -> Credentials:
        name, _, secret = key.strip().partition(":")
        try:
            if is_node_name(name):
                return Credentials(name, check_secret(secret), self._stays_here)
        except ValueError as error:
            raise Refused(f"write the access key as NAME:SECRET; {error}", code="unauthenticated") from None
        raise Refused("write the access key as NAME:SECRET, without the rest of its URL", code="unauthenticated")

    def _make_room(self, name: str) -> None:
        self.end_expired()
        own = [session for session in self._sessions.values() if session.name == name]
        if len(own) >= SESSIONS_OF_KEY_MAX or (own and len(self._sessions) >= SESSIONS_MAX):
            self.end(own[0])
        if len(self._sessions) >= SESSIONS_MAX:
            raise Unavailable(
                f"{SESSIONS_MAX} visitors are signed in; try again later, or start another console", code="overloaded"
            )


def _network_of(address: str) -> str:
    """Return whose attempts are counted together. With IPv6, one machine has a whole network of 64 bits."""
    ip = ipaddress.ip_address(address)
    return address if ip.version == 4 else ip.packed[:8].hex()
