from __future__ import annotations

import time

import pytest

from tests.support.shop.raw_clients import service

HEAD = b"POST /things HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"
LIVEZ_REQUEST = b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n"


@pytest.mark.parametrize(
    "request_bytes",
    [
        HEAD + b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        HEAD + b"Content-Length: 0\r\nContent-Length: 5\r\n\r\n",
        HEAD + b"Content-Length: +0\r\n\r\n",
        HEAD + b"Transfer-Encoding : chunked\r\n\r\n0\r\n\r\n",
        HEAD + b"Transfer-Encoding: chunked, identity\r\n\r\n0\r\n\r\n",
        HEAD + b"Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
        HEAD.replace(b"1.1", b"1.0") + b"Connection: keep-alive\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        HEAD.replace(b"\r\n", b"\n") + b"Content-Length: 0\n\n",
        HEAD + b"Content-Length: 0\r\n X: folded\r\n\r\n",
        HEAD + b"Content-Length: 0\r\nX: a\rb\r\n\r\n",
        HEAD + b"Host: y\r\nContent-Length: 0\r\n\r\n",
        HEAD + b"Expect: magic\r\nContent-Length: 0\r\n\r\n",
        b"GET " + b"/" * 5000 + b" HTTP/1.1\r\nHost: x\r\n\r\n",  # would be slow to route
    ],
)
async def test_ambiguous_request_is_rejected_and_closes_the_connection(request_bytes: bytes) -> None:
    async with service() as server:
        client = await server.client()
        assert await client.status(request_bytes + LIVEZ_REQUEST) == 400
        assert await client.status() == 0


@pytest.mark.parametrize("text", [b";", b"(", b'";', b"a*0*=x;"])
async def test_pathological_content_type_is_rejected_quickly(text: bytes) -> None:
    content_type = b"a/b; " + text * (8000 // len(text))
    async with service() as server:
        client = await server.client()
        started_at = time.process_time()
        request = HEAD.replace(b"application/json", content_type) + b"Content-Length: 2\r\n\r\n{}"
        assert await client.status(request) == 415
        assert time.process_time() - started_at < 0.25  # typically 2 ms; the email header parser took 1 s


@pytest.mark.parametrize(("length", "status"), [(255, 404), (1000, 400)])
async def test_path_limit_counts_decoded_characters(length: int, status: int) -> None:
    async with service() as server:
        client = await server.client()
        assert await client.status(b"GET /" + b"%C3%A4" * length + b" HTTP/1.1\r\nHost: x\r\n\r\n") == status


async def test_content_type_may_have_parameters() -> None:
    async with service() as server:
        client = await server.client()
        head = HEAD.replace(b"application/json", b"Application/JSON ; charset=utf-8")
        assert await client.status(head + b'Content-Length: 12\r\n\r\n{"name":"a"}') == 200


async def test_every_response_has_security_headers() -> None:
    async with service() as server:
        client = await server.client()
        for request, status in (
            (LIVEZ_REQUEST, 200),
            (LIVEZ_REQUEST.replace(b"/livez", b"/nowhere"), 404),
            (LIVEZ_REQUEST.replace(b"/livez", b"/docs"), 200),
            (HEAD + b"Content-Length: 2\r\n\r\n{}", 422),
            (b"nonsense\r\n\r\n", 400),
        ):
            response = await client.send(request)
            assert response.status == status
            assert response.headers[b"X-Content-Type-Options"] == b"nosniff"
            is_html = b"/docs" in request
            assert response.headers[b"Cache-Control"] == (b"no-store, no-transform" if is_html else b"no-store")
            assert response.headers[b"Content-Security-Policy"].startswith(b"default-src 'none'; ")
            assert b"frame-ancestors 'none'" in response.headers[b"Content-Security-Policy"]
            assert response.headers[b"Server"] == b"shop"  # no version number
            assert len(response.headers[b"X-Request-Id"]) == 24
