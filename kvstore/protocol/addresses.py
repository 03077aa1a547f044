"""Parsing and validation of `host:port` addresses, such as `shop-1.example:7421`, `10.0.0.7:7421` or `[::1]:7421`."""

from __future__ import annotations

import errno
import ipaddress
import re
from contextlib import suppress

from kvstore.protocol.errors import Refused, StartupError

_ADDRESS = re.compile(
    r"(?:\[(?P<ipv6>[0-9A-Fa-f.]*:[0-9A-Fa-f:.]{1,44}(?:%[A-Za-z0-9._-]{1,15})?)\]|(?P<host>[^][/:\s]{1,253}))"
    r":(?P<port>[0-9]{1,5})"
)
# DNS names are limited to 253 characters. A name with a numeric last label would be mistaken for an IPv4 address.
_HOST_NAME = re.compile(r"(?:[A-Za-z0-9_-]{1,63}\.)*(?![0-9]+\.?\Z)[A-Za-z0-9_-]{1,63}\.?")
_PORT_MAX = 65535


def split_address(address: str, *, port_min: int = 1) -> tuple[str, int]:
    """Return the host (without brackets) and the port. Raises `ValueError` if `address` is not `host:port`.

    Listeners pass `port_min=0` to allow port 0, which lets the OS pick a free port.
    """
    match = _ADDRESS.fullmatch(address)
    if match is not None and port_min <= int(match["port"]) <= _PORT_MAX:
        host = match["ipv6"] or match["host"]
        with suppress(UnicodeError):
            host.encode("idna")  # the resolver applies the same encoding
            return host, int(match["port"])
    raise ValueError(f"{address!r} is not host:port, as in 127.0.0.1:7421")


def listen_error(address: str, error: OSError) -> StartupError:
    if error.errno == errno.EADDRINUSE:
        return StartupError(
            f"{address} is in use by another process; stop it or choose another port", code="address_in_use"
        )
    return StartupError(f"cannot listen on {address}: {error}")


def is_loopback(host: str) -> bool:
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:  # a host name could resolve to any address
        return False


def is_loopback_address(address: str) -> bool:
    """Return whether `address` has a loopback host. Raises `StartupError` if it is malformed."""
    try:
        host, _ = split_address(address, port_min=0)
    except ValueError as error:
        raise StartupError(f"{error}; specify the address as host:port") from None
    return is_loopback(host)


def check_address(address: str) -> None:
    """Raise `Refused` unless `address` can be advertised to other machines."""
    try:
        host, _ = split_address(address)
    except ValueError:
        raise _invalid_address(
            address, f"expected host:port, with a port from 1 to {_PORT_MAX} and brackets around an IPv6 host"
        ) from None
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        if not _HOST_NAME.fullmatch(host):
            raise _invalid_address(address, "the host is neither a valid name nor an IP address") from None
        return
    if ip.is_unspecified:
        raise _invalid_address(address, "it is a wildcard address; specify this machine's host name or IP address")


def _invalid_address(address: str, reason: str) -> Refused:
    short_address = address if len(address) <= 100 else f"{address[:100]}…"
    return Refused(f"other machines cannot connect to {short_address!r}: {reason}", code="invalid_request")
