"""Sends a webhook to an untrusted receiver.

- **SSRF.** A subscription must not give an admin access to the store or to cloud metadata. Addresses are checked at
  socket creation, after DNS resolution, so alternative notations cannot bypass the check.
- **Slow receivers.** `TIMEOUT_S` covers the whole request, and DNS lookups use a dedicated thread pool.
- **Endless responses.** The body is never read, and the connection is aborted after `_RESPONSE_BYTES_MAX`.
- **Redirects** count as failures. Cookies and proxies are disabled.
- **Trial restores** (`SHOP_IS_TRIAL`) contain the live shop's subscriptions, so they may only connect to loopback.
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

from services.shared.events.envelope import CONTENT_TYPE, Event
from services.shared.events.signatures import sign
from services.shared.private_files import read_env
from services.shared.store.records import encode
from services.shared.telemetry import tracing
from services.shared.tls import aiohttp_ssl

TIMEOUT_S: Final = 10.0  # receivers should store the event, respond, and process it later
_RESPONSE_BYTES_MAX: Final = 32 * 1024  # more than proxies allow for response headers
_LOOKUPS_MAX: Final = 32  # exceeds the subscription limit, and aiohttp runs one lookup per host at a time

Networks = Sequence[IPv4Network | IPv6Network]
ALL_NETWORKS: Final[Networks] = (IPv4Network("0.0.0.0/0"), IPv6Network("::/0"))
_PUBLIC_V6: Final = IPv6Network("2000::/3")
_NAT64: Final = IPv6Network("64:ff9b::/96")


class SendResult(NamedTuple):
    """The result of a delivery attempt, with the response headers.

    `failure` is empty on success, and otherwise `http_<status>`, `timeout`, `tls`, `unreachable` or `internal_address`.
    """

    failure: str
    headers: Mapping[str, str] = {}


class _InternalAddress(OSError):
    """The receiver's address is not allowed for webhooks."""


def is_allowed(address: IPv4Address | IPv6Address, allowed: Networks) -> bool:
    if isinstance(address, IPv6Address):
        embedded = IPv4Address(address.packed[-4:]) if address in _NAT64 else address.ipv4_mapped
        if embedded is not None:
            return is_allowed(embedded, allowed)
        is_unicast = address in _PUBLIC_V6 and address.sixtofour is None and address.teredo is None
    else:
        is_unicast = not address.is_multicast
    return (is_unicast and address.is_global) or any(address in network for network in allowed)


def webhook_url_error(url: str, allowed: Networks) -> str:
    """Return why `url` cannot receive webhooks, or an empty string. Advisory only, because it does no DNS lookup."""
    try:
        parsed = URL(url)
        host = (parsed.raw_host or "").rstrip(".")
        host.encode("idna")
    except ValueError:
        return "Invalid URL"
    if not host or parsed.scheme not in ("https", "http"):
        return "The URL must start with https:// and include a host"
    if parsed.scheme == "http" and not allowed:
        return "The URL must start with https://. To use http, the operator must allow a network with --webhook-network"
    if parsed.raw_user is not None or parsed.raw_password is not None or parsed.raw_fragment:
        return "The URL must not contain a username, password or fragment"
    address: IPv4Address | IPv6Address | None = IPv4Address("127.0.0.1") if host == "localhost" else None
    with contextlib.suppress(ValueError, OSError):  # host names are checked when connecting
        address = IPv6Address(host) if ":" in host else IPv4Address(socket.inet_aton(host))
    if address is not None and not is_allowed(address, allowed):
        return "This is an internal address. The operator can allow its network with --webhook-network"
    return ""


class _Resolver(AbstractResolver):
    """A resolver with its own threads, so that a dead name server cannot exhaust the default executor."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(_LOOKUPS_MAX, "webhook-dns")

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        infos = await asyncio.get_running_loop().run_in_executor(
            self._threads, socket.getaddrinfo, host, port, family, socket.SOCK_STREAM
        )
        return [
            ResolveResult(
                hostname=host, host=str(address[0]), port=port, family=kind, proto=0, flags=socket.AI_NUMERICHOST
            )
            for kind, _, _, _, address in infos
        ]

    async def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)


class _BoundedResponseHandler(ResponseHandler):
    """Aborts a connection that sends too much data for one request.

    By default, aiohttp parses unlimited 1xx responses and buffers any response that arrives on an idle connection.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, bytes_max: int) -> None:
        super().__init__(loop)
        self._bytes_left = self._bytes_max = bytes_max

    def set_response_params(self, **params: Any) -> None:
        self._bytes_left = self._bytes_max  # called at the start of each request
        super().set_response_params(**params)

    def data_received(self, data: bytes) -> None:
        accepted = data[: self._bytes_left]
        self._bytes_left -= len(accepted)
        super().data_received(accepted)
        if len(accepted) < len(data):
            self.abort()


@contextlib.asynccontextmanager
async def webhook_session(
    allowed: Networks,
    response_bytes_max: int = _RESPONSE_BYTES_MAX,
    *,
    middlewares: Sequence[aiohttp.ClientMiddlewareType] = (),
) -> AsyncIterator[aiohttp.ClientSession]:
    """Open an HTTP client that connects only to public addresses and `allowed` networks."""

    def create_socket(addr_info: Any) -> socket.socket:
        family, kind, protocol, _, (host, *_) = addr_info
        try:
            is_permitted = is_allowed(ip_address(host), allowed)
        except ValueError:  # a notation such as 2130706433, which only the OS understands
            is_permitted = False
        if not is_permitted or (read_env("SHOP_IS_TRIAL") and not ip_address(host).is_loopback):
            raise _InternalAddress
        return socket.socket(family, kind, protocol)

    resolver = _Resolver()
    # Callers limit connections per receiver. A global limit would let a slow receiver block the others.
    connector = aiohttp.TCPConnector(socket_factory=create_socket, resolver=resolver, limit=0, ssl=aiohttp_ssl())
    protocol: Any = partial(_BoundedResponseHandler, asyncio.get_running_loop(), response_bytes_max)
    connector._factory = protocol  # aiohttp has no option for this
    try:
        async with aiohttp.ClientSession(
            connector=connector, cookie_jar=aiohttp.DummyCookieJar(), auto_decompress=False, middlewares=middlewares
        ) as session:
            yield session
    finally:
        await resolver.close()


async def send(
    session: aiohttp.ClientSession, url: str, secrets: Sequence[str], event: Event, extra_headers: Mapping[str, str]
) -> SendResult:
    """Attempt to deliver an event once, recording a span in the event's trace."""
    parent = event.traceparent or tracing.traceparent()
    with tracing.work_span(f"webhook {event.type}", "CLIENT", parent, {"cloudevents.event_id": event.id}) as span:
        headers = extra_headers if span is None else {**extra_headers, tracing.HEADER: span.traceparent}
        result = await _post(session, url, secrets, event, headers)
        tracing.set_attribute("webhook.outcome", result.failure or "delivered", is_failure=bool(result.failure))
        return result


async def _post(
    session: aiohttp.ClientSession, url: str, secrets: Sequence[str], event: Event, extra_headers: Mapping[str, str]
) -> SendResult:
    body = encode(event)
    headers = {"Content-Type": CONTENT_TYPE, **sign(secrets, event.id, body, time.time()), **extra_headers}
    try:
        async with (
            asyncio.timeout(TIMEOUT_S),
            session.post(url, data=body, headers=headers, allow_redirects=False) as response,
        ):
            return SendResult("" if 200 <= response.status < 300 else f"http_{response.status}", response.headers)
    except TimeoutError:
        return SendResult("timeout")
    except aiohttp.ClientSSLError:
        return SendResult("tls")
    except (aiohttp.ClientError, OSError, ValueError) as error:
        return SendResult("internal_address" if is_internal_address_error(error) else "unreachable")


def is_internal_address_error(error: Exception) -> bool:
    return isinstance(error, aiohttp.ClientConnectorError) and isinstance(error.os_error, _InternalAddress)
