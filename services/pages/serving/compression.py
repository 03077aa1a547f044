"""Compresses responses with gzip, without exposing their secrets.

The size of a compressed page reveals whether a text that an attacker has put into it repeats one of its secrets
(BREACH). The attacker needs many requests from the victim's browser, each with another guess. Therefore:

- A shared page is compressed once, in segments that have no secrets. Its personal parts stay uncompressed between them.
- Any other page is compressed only if its address has no parameters, and the browser says that no other site has caused
  the request. Large pages are no exception, because an attacker can make a page large with a long address.
"""

from __future__ import annotations

import re
import struct
import zlib
from collections.abc import Iterable
from typing import Final

from aiohttp import web

_ACCEPTS_GZIP: Final = re.compile(r"\bgzip\b(?!\s*;\s*q=0(\.0*)?\s*(,|$))", re.IGNORECASE)
_LEVEL: Final = 3  # higher levels cost more CPU time than their few bytes are worth, because each search is a new page
_GZIP_HEADER: Final = b"\x1f\x8b\x08\0\0\0\0\0\0\xff"  # RFC 1952: deflate, without a name or a time
_LAST_BLOCK: Final = b"\x03\0"  # RFC 1951: an empty block that ends the stream


def accepts_gzip(request: web.Request) -> bool:
    return _ACCEPTS_GZIP.search(request.headers.get("Accept-Encoding", "")) is not None


def may_compress_secrets(request: web.Request) -> bool:
    """Return whether a page may be compressed together with its secrets."""
    return not request.query_string and request.headers.get("Sec-Fetch-Site") in ("same-origin", "none")


def segment(data: bytes, *, is_secret: bool = False) -> bytes:
    """Return deflate blocks that refer to no other segment. The size of a secret one depends only on its length."""
    compressor = zlib.compressobj(0 if is_secret else _LEVEL, wbits=-zlib.MAX_WBITS)
    return compressor.compress(data) + compressor.flush(zlib.Z_SYNC_FLUSH)


def gzipped(plain: bytes, segments: Iterable[bytes] = ()) -> bytes:
    """Return the gzip file of `plain`. `segments` are those of all its parts, if they are known already."""
    trailer = struct.pack("<II", zlib.crc32(plain), len(plain))
    return b"".join([_GZIP_HEADER, *(segments or [segment(plain)]), _LAST_BLOCK, trailer])
