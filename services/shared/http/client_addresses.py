"""The address and the user agent of a client, also behind proxies.

A proxy names its client in the header `X-Forwarded-For`. But anybody can send this header, and many proxies pass it on
unless they are told otherwise. Then each client could choose its address, and with it a new quota. So the service
trusts no proxy by default, not even one on the same machine: only the operator knows that it sets the header
(`--trusted-proxy`).

Each proxy adds an address on the right. So the client is the first address from the right that is not a trusted proxy.
Example: in `6.6.6.6, 203.0.113.9, 10.0.0.2` with the trusted proxy 10.0.0.2, the client is 203.0.113.9. The first
address may be forged.

The pages are a proxy too. They append `%pages=N` to the visitor's address, to say that they have admitted this visitor,
and that new customers wait N seconds. This mark counts only as the header's sole entry, because a proxy in between
would have appended its client's address. A separate header would need a secret, because proxies would pass it on.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

import structlog
from aiohttp import web

from services.shared.http.responses import NOTES, Client
from services.shared.store.audit_log import Origin

Network = ipaddress.IPv4Network | ipaddress.IPv6Network
Address = ipaddress.IPv4Address | ipaddress.IPv6Address
HEADER: Final = "X-Forwarded-For"
_ADDRESS_CHARS_MAX: Final = 64  # of IPv6, with brackets, a zone and a port
# Providers give each home a /56 network or a larger one (RIPE-690). A mobile device has a /64, so up to 256 of them
# count as one. That is fewer than share an IPv4 address.
_HOME_BITS: Final = 56
# In networks that only have IPv6, the addresses of all IPv4 clients begin like this (RFC 6052).
_TRANSLATED: Final = ipaddress.IPv6Network("64:ff9b::/96")
_HOPS_MAX: Final = 16  # no deployment has more proxies in a row
_FROM_PAGES: Final = re.compile(r"%pages=([0-9]{1,9})\Z")
_WARNINGS_MAX: Final = 8  # strangers can cause some of them
_AGENT_CHARS_MAX: Final = 200  # those of browsers have some 120

log = structlog.get_logger("services")


class Proxies:
    """The proxies that the service believes. Make one per process."""

    def __init__(self, networks: Iterable[str] = ()) -> None:
        """`networks` are addresses or networks, such as 10.0.0.0/8. Raises ValueError."""
        self._networks = tuple(map(_network, networks))
        self._warned: set[str] = set()

    def client_of(self, request: web.Request) -> Client:
        """Return the client of a request."""
        address = request.remote or ""
        is_trusted = self._trusts(address)
        hops = ",".join(request.headers.getall(HEADER, ())).split(",")
        if hops == [""]:
            if is_trusted:
                self._warn(f"the trusted proxy {address} sends no {HEADER}")
            elif counted_address(address) is None:
                self._warn(
                    f"if a proxy on this machine passes requests on, let it set {HEADER}, and add --trusted-proxy"
                )
            return Client(address)
        if not is_trusted:
            self._warn(f"{HEADER} of {address} is ignored; if this is your proxy, add --trusted-proxy {address}")
            return Client(address)
        for hop in reversed(hops[-_HOPS_MAX:]):
            parsed = _parse(hop.strip()[:_ADDRESS_CHARS_MAX])
            if parsed is None:
                break
            address = str(parsed)
            if not self._trusts(address):
                break
        mark = _FROM_PAGES.search(hops[0]) if len(hops) == 1 else None
        return Client(address, True, int(mark[1]) if mark else None)

    def _trusts(self, address: str) -> bool:
        parsed = _parse(address)
        return parsed is not None and any(parsed in network for network in self._networks)

    def _warn(self, why: str) -> None:
        """Say once why clients may not be told apart."""
        if why not in self._warned and len(self._warned) < _WARNINGS_MAX:
            self._warned.add(why)
            log.warning("clients cannot be told apart", why=why)


PROXIES: Final = web.AppKey("proxies", Proxies)


def client_of(request: web.Request) -> Client:
    """Return the client of a request."""
    notes = request[NOTES]
    if notes.client is None:
        notes.client = request.app[PROXIES].client_of(request)
    return notes.client


def client_address(request: web.Request) -> str:
    """Return the client's address, or an empty text if the socket has none."""
    return client_of(request).address


def from_pages(address: str, backlog_s: float) -> str:
    """Return the value of `HEADER` with which the pages call a service for a visitor."""
    return f"{address}%pages={backlog_s:.0f}"


def counted_address(address: str) -> str | None:
    """Return the name under which a limit counts an address. For IPv6 this is the /56 network, because one customer has
    a whole one. Returns None for an address of this machine: that may be a proxy without `X-Forwarded-For`, and a limit
    would shut out all of its clients together."""
    parsed = _parse(address)
    if parsed is None or parsed.is_loopback:
        return None
    if isinstance(parsed, ipaddress.IPv6Address):
        others = 128 - _HOME_BITS
        return str(ipaddress.IPv6Address(int(parsed) >> others << others))
    return str(parsed)


def limited_client(request: web.Request, user_id: int | None = None) -> int | str | None:
    """Return the name under which the rate limit counts a request: its user, or else its address.

    Returns None if the pages have counted it already, or if it comes directly from this machine. That is an operator's
    tool, or a proxy that nobody has declared, whose clients would all share one limit."""
    client = client_of(request)
    if client.pages_backlog_s is not None or (not client.is_forwarded and client.address in ("127.0.0.1", "::1")):
        return None
    return counted_client(request) if user_id is None else user_id


def counted_client(request: web.Request) -> str:
    """Return the name under which a process counts a client without a user, also if it is on this machine."""
    address = client_address(request)
    return counted_address(address) or address


def user_agent(request: web.Request) -> str:
    """Return the User-Agent header, shortened, with ? for characters that cannot be printed. A stranger wrote it, so
    never trust it."""
    text = request.headers.get("User-Agent", "")[:_AGENT_CHARS_MAX]
    return "".join(character if character.isprintable() else "?" for character in text)


def origin_of(request: web.Request) -> Origin:
    """Return where the request comes from, for the audit log."""
    return Origin(client_address(request), user_agent(request), request[NOTES].request_id)


def _network(text: str) -> Network:
    network = ipaddress.ip_network(text, strict=False)
    if network.prefixlen == 0:
        raise ValueError(f"--trusted-proxy {text} names every address, so each client could choose its own: name yours")
    return network


@lru_cache(4096)  # each request asks about a few of the same addresses
def _parse(text: str) -> Address | None:
    """Return the address, or None. Some proxies add the client's port: 192.0.2.1:4711, or [2001:db8::1]:4711."""
    if text.startswith("["):
        text = text[1:].partition("]")[0]
    elif text.count(":") == 1:
        text = text.partition(":")[0]
    try:
        parsed = ipaddress.ip_address(text.partition("%")[0])
    except ValueError:
        return None
    if isinstance(parsed, ipaddress.IPv6Address) and (parsed.ipv4_mapped or parsed in _TRANSLATED):
        return ipaddress.IPv4Address(parsed.packed[-4:])
    return parsed
