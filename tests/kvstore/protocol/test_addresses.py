"""Clients, listeners and the configuration all agree on what a valid network address is."""

from __future__ import annotations

import asyncio

import pytest

import kvstore
from kvstore.protocol.addresses import check_address, split_address
from kvstore.protocol.errors import Refused
from kvstore.system.env import TcpNetwork


@pytest.mark.parametrize(
    ("address", "host", "port"),
    [
        ("127.0.0.1:7421", "127.0.0.1", 7421),
        ("shop-1.example:1", "shop-1.example", 1),
        ("[::1]:65535", "::1", 65535),
        ("[fe80::1%eth0]:7421", "fe80::1%eth0", 7421),
    ],
)
def test_valid_address_is_split_into_host_and_port(address: str, host: str, port: int) -> None:
    assert split_address(address) == (host, port)
    check_address(address)
    kvstore.connect(address)


@pytest.mark.parametrize(
    "address",
    [
        *("", "x", ":80", "x:", "x:y", "x:65536", "[x:80", "x]:80", "[x]:80", "[]:80", "::1:80", "a b:80"),
        *("http://x:80", "a..b:80"),
    ],
)
async def test_invalid_address_is_rejected_everywhere(address: str) -> None:
    with pytest.raises(ValueError, match="is not host:port"):
        split_address(address)
    with pytest.raises(Refused, match="expected host:port"):
        check_address(address)
    with pytest.raises(ValueError, match="host:port"):
        kvstore.connect(address)
    with pytest.raises(ValueError, match="is not host:port"):
        await TcpNetwork(asyncio.get_running_loop()).listen(address, asyncio.Protocol)


def test_port_zero_is_valid_only_for_listeners() -> None:
    assert split_address("127.0.0.1:0", port_min=0) == ("127.0.0.1", 0)
    with pytest.raises(ValueError, match="is not host:port"):
        split_address("127.0.0.1:0")
