"""A stand-in for machines without curl. It supports only what the lines in docs/shop use, and
refuses all other options.

It prints the headers of the response and then the body, like curl with `--include`. The tests set that option for both.
"""

from __future__ import annotations

import argparse
import http.client
import sys
from urllib.parse import urlsplit


def main() -> None:
    parser = argparse.ArgumentParser(prog="curl", allow_abbrev=False)
    parser.add_argument("url")
    parser.add_argument("-X", dest="method")
    parser.add_argument("-H", dest="headers", action="append", default=[])
    parser.add_argument("--json")
    parser.add_argument("--oauth2-bearer")
    parser.add_argument("-N", action="store_true")
    options = parser.parse_args()
    headers = {"Accept": "*/*", "User-Agent": "curl/stand-in"}
    body: str | None = options.json
    if body is not None:
        headers |= {"Content-Type": "application/json", "Accept": "application/json"}
    if options.oauth2_bearer is not None:
        headers["Authorization"] = f"Bearer {options.oauth2_bearer}"
    for header in options.headers:
        name, _, value = header.partition(":")
        headers[name] = value.strip()
    url = urlsplit(options.url)
    connection = http.client.HTTPConnection(url.netloc, timeout=30)
    target = url.path + (f"?{url.query}" if url.query else "")
    connection.request(options.method or ("GET" if body is None else "POST"), target, body, headers)
    response = connection.getresponse()
    head = "".join(f"{name}: {value}\r\n" for name, value in response.getheaders())
    out = sys.stdout.buffer
    out.write(f"HTTP/1.1 {response.status} {response.reason}\r\n{head}\r\n".encode())
    out.flush()
    while part := response.read1(65_536):
        out.write(part)
        out.flush()


if __name__ == "__main__":
    main()
