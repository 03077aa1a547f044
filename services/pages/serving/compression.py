"""Gzip compression that is safe against the BREACH attack.

The size of a compressed page reveals whether text injected by an attacker matches one of its secrets. The attack needs
many requests from the victim's browser, each with a different guess. Two rules prevent it:

- A shared page is compressed once, in segments that contain no secrets. Personal fragments are inserted uncompressed.
- Any other page is compressed only if its URL has no query string and the browser reports that no other site initiated
  the request. Large pages are not exempt, because an attacker can inflate a page with a long URL.
"""

from __future__ import annotations

import re
import struct
import zlib
from collections.abc import Iterable
from typing import Final

from aiohttp import web

_ACCEPTS_GZIP: Final = re.compile(r"\bgzip\b(?!\s*;\s*q=0(\.0*)?\s*(,|$))", re.IGNORECASE)
_HEADER_CHARS_MAX: Final = 200  # enough for every registered encoding
_LEVEL: Final = 3  # every search is compressed separately, so higher levels are not worth their CPU time
_GZIP_HEADER: Final = b"\x1f\x8b\x08\0\0\0\0\0\0\xff"  # RFC 1952: deflate, no file name, no timestamp
_LAST_BLOCK: Final = b"\x03\0"  # RFC 1951: an empty block that ends the stream


def accepts_gzip(request: web.Request) -> bool:
    return _ACCEPTS_GZIP.search(request.headers.get("Accept-Encoding", "")[:_HEADER_CHARS_MAX]) is not None


def may_compress_secrets(request: web.Request) -> bool:
    return not request.query_string and request.headers.get("Sec-Fetch-Site") in ("same-origin", "none")


def deflate_segment(data: bytes, *, is_secret: bool = False) -> bytes:
    """Return self-contained deflate blocks. Secret data is stored uncompressed, so only its length is revealed."""
    if is_secret:  # use the smallest buffers, because clearing them costs more than storing a fragment
        compressor = zlib.compressobj(0, wbits=-9, memLevel=1)
    else:
        compressor = zlib.compressobj(_LEVEL, wbits=-zlib.MAX_WBITS)
    return compressor.compress(data) + compressor.flush(zlib.Z_SYNC_FLUSH)


def gzip_encode(plain: bytes, segments: Iterable[bytes] = ()) -> bytes:
    """Return `plain` in gzip format, reusing its precompressed `segments` if given."""
    trailer = struct.pack("<II", zlib.crc32(plain), len(plain))
    return b"".join([_GZIP_HEADER, *(segments or [deflate_segment(plain)]), _LAST_BLOCK, trailer])
