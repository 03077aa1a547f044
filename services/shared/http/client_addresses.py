"""Determines a client's IP address and user agent, including behind proxies.

Anyone can send `X-Forwarded-For`, and many proxies forward it unchanged by default, which would let clients spoof their
address to evade rate limits. No proxy is therefore trusted, even on localhost, unless listed in `--trusted-proxy`.

Each proxy appends an address, so the client is the rightmost entry that is not a trusted proxy. For example, given
`6.6.6.6, 203.0.113.9, 10.0.0.2` and the trusted proxy 10.0.0.2, the client is 203.0.113.9.

The storefront also acts as a proxy. It appends `%pages=0` to the visitor's address to signal that it has already
admitted the request. The number is ignored. The marker is honoured only on a single-entry header, because an
intermediate proxy would have appended another. A separate header would need a secret, because proxies would forward it.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

import structlog
from aiohttp import web

from services.shared.http.responses import CONTEXT, Client
from services.shared.language import EMAIL_LANGUAGE_HEADER, requested_language
from services.shared.store.audit_log import Origin

Network = ipaddress.IPv4Network | ipaddress.IPv6Network
Address = ipaddress.IPv4Address | ipaddress.IPv6Address
HEADER: Final = "X-Forwarded-For"
_ADDRESS_CHARS_MAX: Final = 64  # an IPv6 address with brackets, zone and port
# ISPs assign each household at least a /56 (RIPE-690). Mobile devices get a /64, so up to 256 of them share a limit,
# which is fewer than share an IPv4 address.
_IPV6_PREFIX_BITS: Final = 56
# The prefix of IPv4 clients on IPv6-only networks (RFC 6052).
_NAT64: Final = ipaddress.IPv6Network("64:ff9b::/96")
_HOPS_MAX: Final = 16  # longer than any real proxy chain
_CACHED_HEADER_CHARS_MAX: Final = 2 * _ADDRESS_CHARS_MAX  # a client and a CDN
_STOREFRONT_MARKER: Final = re.compile(r"%pages=[0-9]{1,9}\Z")
_WARNINGS_MAX: Final = 8  # bounded, because any client can trigger them
_AGENT_CHARS_MAX: Final = 200  # browsers send about 120

log = structlog.get_logger("services")


class Proxies:
    def __init__(self, networks: Iterable[str] = ()) -> None:
        """`networks` are addresses or networks, such as 10.0.0.0/8. Raises ValueError."""
        self._networks = tuple(map(_parse_network, networks))
        self._logged_warnings: set[str] = set()
        self._follow_cached = lru_cache(4096)(self._follow)  # a visitor sends many requests in a row

    def client_of(self, request: web.Request) -> Client:
        """Identify a request's client, and log a warning if a proxy appears to be misconfigured."""
        client = self.identify(request)
        if client.is_forwarded:
            return client
        address = client.address
        if request.headers.get(HEADER):
            self._warn(f"{HEADER} from {address} is ignored; if this is your proxy, add --trusted-proxy {address}")
        elif self._trusts(address):
            self._warn(f"the trusted proxy {address} sends no {HEADER}")
        elif address_bucket(address) is None:
            self._warn(f"if a local proxy forwards requests, configure it to set {HEADER} and add --trusted-proxy")
        return client

    def identify(self, request: web.Request) -> Client:
        """Identify a request's client, following `X-Forwarded-For` through trusted proxies."""
        forwarded_for = ",".join(request.headers.getall(HEADER, ()))
        follow = self._follow_cached if len(forwarded_for) <= _CACHED_HEADER_CHARS_MAX else self._follow
        return follow(request.remote or "", forwarded_for)

    def _follow(self, address: str, forwarded_for: str) -> Client:
        hops = forwarded_for.rsplit(",", _HOPS_MAX)
        if hops == [""] or not self._trusts(address):
            return Client(address)
        for hop in reversed(hops[-_HOPS_MAX:]):
            parsed = _parse(hop.strip()[:_ADDRESS_CHARS_MAX])
            if parsed is None:
                break
            address = str(parsed)
            if not self._trusts(address):
                break
        marker = _STOREFRONT_MARKER.search(hops[0][-_ADDRESS_CHARS_MAX:]) if len(hops) == 1 else None
        return Client(address, True, marker is not None)

    def _trusts(self, address: str) -> bool:
        parsed = _parse(address)
        return parsed is not None and any(parsed in network for network in self._networks)

    def _warn(self, reason: str) -> None:
        if reason not in self._logged_warnings and len(self._logged_warnings) < _WARNINGS_MAX:
            self._logged_warnings.add(reason)
            log.warning("cannot determine client addresses", why=reason)


PROXIES: Final = web.AppKey("proxies", Proxies)


def client_of(request: web.Request) -> Client:
    context = request[CONTEXT]
    if context.client is None:
        context.client = request.app[PROXIES].client_of(request)
    return context.client


def client_address(request: web.Request) -> str:
    """Return the client's address, or an empty string if the socket has none."""
    return client_of(request).address


def storefront_forwarded_for(address: str) -> str:
    """Return the `X-Forwarded-For` value that the storefront sends on behalf of a visitor."""
    return f"{address}%pages=0"


@lru_cache(4096)  # called for every request
def address_bucket(address: str) -> str | None:
    """Return the rate limit bucket for an address: the address itself for IPv4, or its /56 network for IPv6.

    Return None for invalid and loopback addresses. The latter may be a proxy that does not set `X-Forwarded-For`, and
    limiting it would lock out all of its clients.
    """
    parsed = _parse(address)
    if parsed is None or parsed.is_loopback:
        return None
    if isinstance(parsed, ipaddress.IPv6Address):
        host_bits = 128 - _IPV6_PREFIX_BITS
        return str(ipaddress.IPv6Address(int(parsed) >> host_bits << host_bits))
    return str(parsed)


def rate_limit_key(request: web.Request, user_id: int | None = None) -> int | str | None:
    """Return the key to rate-limit a request by: its user, or else its address.

    Return None if the storefront has already counted the request, or if it comes directly from localhost. That
    indicates an operator's tool, or an undeclared proxy whose clients would all share one limit.
    """
    client = client_of(request)
    if client.is_storefront or (not client.is_forwarded and client.address in ("127.0.0.1", "::1")):
        return None
    return client_bucket(request) if user_id is None else user_id


def client_bucket(request: web.Request) -> str:
    """Return the rate limit bucket for the client's address, without exempting loopback."""
    address = client_address(request)
    return address_bucket(address) or address


def user_agent(request: web.Request) -> str:
    """Return the untrusted User-Agent header, truncated and with unprintable characters replaced."""
    text = request.headers.get("User-Agent", "")[:_AGENT_CHARS_MAX]
    return "".join(character if character.isprintable() else "?" for character in text)


def origin_of(request: web.Request) -> Origin:
    language = requested_language(request.headers.get(EMAIL_LANGUAGE_HEADER, ""))
    return Origin(client_address(request), user_agent(request), request[CONTEXT].request_id, language)


def _parse_network(text: str) -> Network:
    network = ipaddress.ip_network(text, strict=False)
    if network.prefixlen == 0:
        raise ValueError(f"--trusted-proxy {text} matches every address, which allows spoofing: list only your proxies")
    return network


@lru_cache(4096)  # the same few addresses are parsed repeatedly
def _parse(text: str) -> Address | None:
    """Parse an address, or return None. Some proxies include a port: 192.0.2.1:4711 or [2001:db8::1]:4711."""
    if text.startswith("["):
        text = text[1:].partition("]")[0]
    elif text.count(":") == 1:
        text = text.partition(":")[0]
    try:
        parsed = ipaddress.ip_address(text.partition("%")[0])
    except ValueError:
        return None
    if isinstance(parsed, ipaddress.IPv6Address) and (parsed.ipv4_mapped or parsed in _NAT64):
        return ipaddress.IPv4Address(parsed.packed[-4:])
    return parsed
