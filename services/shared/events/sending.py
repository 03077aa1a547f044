"""Sends one webhook to an untrusted receiver.

- **Internal addresses (SSRF).** An admin must not reach the store or the cloud's metadata through a subscription. So
  the address is checked when the socket is made. That is after DNS resolution, so no alternative notation bypasses the
  check.
- **Slow receivers** get `TIMEOUT_S` for everything. DNS lookups run in a dedicated thread pool.
- **Endless responses.** The body of a response is never read, and a connection ends after `_RESPONSE_BYTES_MAX`.
- **Redirects** are failures. No cookie is kept, and no proxy is used.
- **A trial restore** (`SHOP_IS_TRIAL`) has the real shop's subscriptions, so it reaches only its own machine.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address
from typing import Any, Final, NamedTuple

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.client_proto import ResponseHandler
from yarl import URL

from services.shared.authorities import for_aiohttp
from services.shared.events.envelope import CONTENT_TYPE, Event
from services.shared.events.signatures import sign
from services.shared.private_files import variable
from services.shared.store.records import encode
from services.shared.telemetry import tracing

TIMEOUT_S: Final = 10.0  # a receiver should store the event and respond, and do its work afterwards
_RESPONSE_BYTES_MAX: Final = 32 * 1024  # proxies allow less than this for the headers of a response
_LOOKUPS_MAX: Final = 32  # aiohttp looks up each name once at a time, and there are fewer subscriptions than this

Networks = Sequence[IPv4Network | IPv6Network]
EVERYWHERE: Final[Networks] = (IPv4Network("0.0.0.0/0"), IPv6Network("::/0"))
_PUBLIC_V6: Final = IPv6Network("2000::/3")
_NAT64: Final = IPv6Network("64:ff9b::/96")


class Sent(NamedTuple):
    """The outcome of an attempt. `failure` is empty if the receiver has acknowledged the event. Otherwise it is
    `http_` and the status, `timeout`, `tls`, `unreachable` or `internal_address`. `headers` are those of the
    response."""

    failure: str
    headers: Mapping[str, str] = {}


class _InternalAddress(OSError):
    """The receiver has an address to which no webhook may go."""


def is_allowed(address: IPv4Address | IPv6Address, allowed: Networks) -> bool:
    """Return whether an address is public, or in one of the networks `allowed`."""
    if isinstance(address, IPv6Address):
        inner = IPv4Address(address.packed[-4:]) if address in _NAT64 else address.ipv4_mapped
        if inner is not None:
            return is_allowed(inner, allowed)
        is_unicast = address in _PUBLIC_V6 and address.sixtofour is None and address.teredo is None
    else:
        is_unicast = not address.is_multicast
    return (is_unicast and address.is_global) or any(address in network for network in allowed)


def why_refused(url: str, allowed: Networks) -> str:
    """Return why no webhook can go to `url`, or an empty text. This only helps the admin: it asks no name server."""
    try:
        parsed = URL(url)
        host = (parsed.raw_host or "").rstrip(".")
        host.encode("idna")
    except ValueError:
        return "This is not a URL"
    if not host or parsed.scheme not in ("https", "http"):
        return "The URL must begin with https:// and a host"
    if parsed.scheme == "http" and not allowed:
        return "The URL must begin with https://. For http, the operator has to allow a network with --webhook-network"
    if parsed.raw_user is not None or parsed.raw_password is not None or parsed.raw_fragment:
        return "The URL must not have a user, a password or a fragment"
    address: IPv4Address | IPv6Address | None = IPv4Address("127.0.0.1") if host == "localhost" else None
    with contextlib.suppress(ValueError, OSError):  # a name, which is checked with each connection
        address = IPv6Address(host) if ":" in host else IPv4Address(socket.inet_aton(host))
    if address is not None and not is_allowed(address, allowed):
        return "This is an internal address. The operator can allow its network with --webhook-network"
    return ""


class _Resolver(AbstractResolver):
    """Looks up names in threads of its own. A dead name server would otherwise block those of the whole process."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(_LOOKUPS_MAX, "webhook-dns")

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        found = await asyncio.get_running_loop().run_in_executor(
            self._threads, socket.getaddrinfo, host, port, family, socket.SOCK_STREAM
        )
        return [
            ResolveResult(hostname=host, host=str(at[0]), port=port, family=kind, proto=0, flags=socket.AI_NUMERICHOST)
            for kind, _, _, _, at in found
        ]

    async def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)


class _BoundedResponses(ResponseHandler):
    """Ends a connection whose receiver sends too much for one request. aiohttp alone parses any number of interim
    responses (1xx), and keeps all responses that arrive while the connection is idle."""

    def __init__(self, loop: asyncio.AbstractEventLoop, bytes_max: int) -> None:
        super().__init__(loop)
        self._bytes_left = self._bytes_max = bytes_max

    def set_response_params(self, **params: Any) -> None:
        self._bytes_left = self._bytes_max  # a request begins
        super().set_response_params(**params)

    def data_received(self, data: bytes) -> None:
        taken = data[: self._bytes_left]
        self._bytes_left -= len(taken)
        super().data_received(taken)
        if len(taken) < len(data):
            self.abort()


@contextlib.asynccontextmanager
async def webhook_session(
    allowed: Networks, response_bytes_max: int = _RESPONSE_BYTES_MAX
) -> AsyncIterator[aiohttp.ClientSession]:
    """Open an HTTP client that connects only to public addresses, and to the networks `allowed`."""

    def opened(found: Any) -> socket.socket:
        family, kind, protocol, _, (host, *_) = found
        try:
            is_good = is_allowed(ip_address(host), allowed)
        except ValueError:  # a spelling such as 2130706433, which only the system understands
            is_good = False
        if not is_good or (variable("SHOP_IS_TRIAL") and not ip_address(host).is_loopback):
            raise _InternalAddress
        return socket.socket(family, kind, protocol)

    resolver = _Resolver()
    # The callers limit the connections of each receiver. A common limit would let a slow one hold up the others.
    connector = aiohttp.TCPConnector(socket_factory=opened, resolver=resolver, limit=0, ssl=for_aiohttp())
    protocol: Any = partial(_BoundedResponses, asyncio.get_running_loop(), response_bytes_max)
    connector._factory = protocol  # aiohttp has no option for this
    try:
        async with aiohttp.ClientSession(
            connector=connector, cookie_jar=aiohttp.DummyCookieJar(), auto_decompress=False
        ) as session:
            yield session
    finally:
        await resolver.close()


async def send(
    session: aiohttp.ClientSession, url: str, secrets: Sequence[str], event: Event, more: Mapping[str, str]
) -> Sent:
    """Make one attempt to deliver an event. `more` are further headers. Its span is in the event's trace."""
    parent = event.traceparent or tracing.traceparent()
    with tracing.work(f"webhook {event.type}", "CLIENT", parent, {"cloudevents.event_id": event.id}) as span:
        traced = more if span is None else {**more, tracing.HEADER: span.traceparent}
        sent = await _post(session, url, secrets, event, traced)
        tracing.note("webhook.outcome", sent.failure or "delivered", is_failure=bool(sent.failure))
        return sent


async def _post(
    session: aiohttp.ClientSession, url: str, secrets: Sequence[str], event: Event, more: Mapping[str, str]
) -> Sent:
    body = encode(event)
    headers = {"Content-Type": CONTENT_TYPE, **sign(secrets, event.id, body, time.time()), **more}
    try:
        async with (
            asyncio.timeout(TIMEOUT_S),
            session.post(url, data=body, headers=headers, allow_redirects=False) as response,
        ):
            return Sent("" if 200 <= response.status < 300 else f"http_{response.status}", response.headers)
    except TimeoutError:
        return Sent("timeout")
    except aiohttp.ClientSSLError:
        return Sent("tls")
    except (aiohttp.ClientError, OSError, ValueError) as error:
        return Sent("internal_address" if is_internal_failure(error) else "unreachable")


def is_internal_failure(error: Exception) -> bool:
    """Return whether a request of a `webhook_session` has failed because its address is internal."""
    return isinstance(error, aiohttp.ClientConnectorError) and isinstance(error.os_error, _InternalAddress)
