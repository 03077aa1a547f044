"""Determining a client's address, with and without proxies."""

from __future__ import annotations

import re
from collections.abc import Sequence

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request
from multidict import CIMultiDict
from structlog.testing import capture_logs

from services.shared.http.client_addresses import (
    PROXIES,
    Proxies,
    address_bucket,
    client_address,
    client_bucket,
    user_agent,
)
from services.shared.http.responses import CONTEXT, RequestContext


def request_from(remote: str, *forwarded: str, agent: str = "", proxies: Sequence[str] | None = None) -> web.Request:
    app = web.Application()
    app[PROXIES] = Proxies(["10.0.0.0/8", "2001:db8:ffff::/48", "127.0.0.1", "::1"] if proxies is None else proxies)
    headers = CIMultiDict([*(("X-Forwarded-For", value) for value in forwarded), ("User-Agent", agent)])
    request = make_mocked_request("GET", "/", headers=headers, app=app)
    request[CONTEXT] = RequestContext("id")
    return request.clone(remote=remote)


@pytest.mark.parametrize(
    ("remote", "forwarded", "address"),
    [
        ("203.0.113.7", "", "203.0.113.7"),
        ("203.0.113.7", "198.51.100.1", "203.0.113.7"),  # the peer is not a trusted proxy
        ("127.0.0.1", "198.51.100.1", "198.51.100.1"),
        ("::1", "2001:db8::1", "2001:db8::1"),
        ("10.1.2.3", "198.51.100.1", "198.51.100.1"),
        ("2001:db8:ffff::5", "198.51.100.1", "198.51.100.1"),
        ("10.1.2.3", "192.0.2.66, 198.51.100.1", "198.51.100.1"),  # the client supplied the first address
        ("10.1.2.3", "198.51.100.1, 10.9.9.9", "198.51.100.1"),
        ("10.1.2.3", "10.9.9.8, 10.9.9.9", "10.9.9.8"),
        ("10.1.2.3", "unknown", "10.1.2.3"),
        ("10.1.2.3", ",", "10.1.2.3"),
        ("10.1.2.3", "198.51.100.1, x, 10.9.9.9", "10.9.9.9"),
        ("127.0.0.1", "::ffff:198.51.100.1", "198.51.100.1"),
        ("127.0.0.1", "fe80::1%eth0", "fe80::1"),
        ("127.0.0.1", "198.51.100.1:4711", "198.51.100.1"),  # some proxies add the port
        ("127.0.0.1", "[2001:db8::1]:4711", "2001:db8::1"),
        ("127.0.0.1", "[" * 8000, "127.0.0.1"),
    ],
)
def test_client_address_skips_trusted_proxies(remote: str, forwarded: str, address: str) -> None:
    request = request_from(remote, forwarded) if forwarded else request_from(remote)
    assert client_address(request) == address


def test_repeated_forwarded_headers_are_combined() -> None:
    assert client_address(request_from("10.1.2.3", "192.0.2.66", "198.51.100.1, 10.9.9.9")) == "198.51.100.1"


def test_loopback_proxy_is_not_trusted_by_default() -> None:
    """Even a local proxy may forward the client's header unchanged."""
    assert client_address(request_from("127.0.0.1", "198.51.100.1", proxies=())) == "127.0.0.1"
    assert client_address(request_from("::1", "198.51.100.1", proxies=["127.0.0.0/8"])) == "::1"


@pytest.mark.parametrize("network", ["0.0.0.0/0", "::/0", "nowhere", "10.0.0.0/33"])
def test_invalid_or_catch_all_proxy_network_is_rejected(network: str) -> None:
    with pytest.raises(ValueError, match=re.escape(network)):
        Proxies([network])


@pytest.mark.parametrize(
    ("remote", "forwarded", "proxies", "hint"),
    [
        ("127.0.0.1", [], [], "configure it to set X-Forwarded-For and add --trusted-proxy"),
        ("127.0.0.1", ["198.51.100.1"], [], "add --trusted-proxy 127.0.0.1"),
        ("10.1.2.3", ["198.51.100.1"], ["127.0.0.1"], "add --trusted-proxy 10.1.2.3"),
        ("10.1.2.3", [], ["10.0.0.0/8"], "the trusted proxy 10.1.2.3 sends no X-Forwarded-For"),
    ],
)
def test_misconfigured_proxy_is_logged_once(remote: str, forwarded: list[str], proxies: list[str], hint: str) -> None:
    request = request_from(remote, *forwarded, proxies=proxies)
    with capture_logs() as logs:
        assert {request.app[PROXIES].client_of(request).address for _ in range(3)} == {remote}
    assert [hint in line["why"] for line in logs] == [True]


def test_ipv6_clients_are_rate_limited_by_network() -> None:
    def bucket(address: str) -> str:
        return client_bucket(request_from("127.0.0.1", address))

    assert bucket("2001:db8:1:200::1") == bucket("2001:db8:1:2ff:ffff::1") != bucket("2001:db8:1:300::1")
    assert client_bucket(request_from("127.0.0.1")) == "127.0.0.1"


@pytest.mark.parametrize(
    ("address", "bucket"),
    [
        ("203.0.113.7", "203.0.113.7"),
        ("2001:db8:1:2345:3:4:5:6", "2001:db8:1:2300::"),
        ("::ffff:203.0.113.7", "203.0.113.7"),
        ("64:ff9b::203.0.113.7", "203.0.113.7"),
        ("127.0.0.1", None),
        ("::1", None),
        ("", None),
    ],
)
def test_address_maps_to_its_rate_limit_bucket(address: str, bucket: str | None) -> None:
    assert address_bucket(address) == bucket


def test_user_agent_is_truncated_and_sanitised() -> None:
    assert user_agent(request_from("127.0.0.1", agent="a\u009f\u202eb" + "x" * 500)) == "a??b" + "x" * 196
