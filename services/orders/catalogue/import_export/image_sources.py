"""Loads the images that an import file refers to, from a directory or by URL.

The URLs are untrusted. To prevent SSRF, downloads use the webhook HTTP client, which checks the resolved address of
every connection, including after redirects. A response is never stored or shown unless it is an image.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path, PurePosixPath
from typing import Final
from urllib.parse import unquote

import aiohttp
from cachetools import LRUCache
from yarl import URL

from services.contracts.catalogue.products import IMAGE_BYTES_MAX
from services.orders.catalogue.import_export.entries import Refused
from services.orders.catalogue.resizing import FILE_BYTES_MAX, ResizedImage, Size, image_of_files, resize_upload
from services.shared.events.sending import Networks, is_internal_address_error, webhook_session
from services.shared.problems import Problem

TIMEOUT_S: Final = 20.0  # per image, including redirects
_RECENT_MAX: Final = 32  # products often share an image
_AT_ONCE: Final = 8  # buffers at most 64 MiB in total
_REDIRECTS_MAX: Final = 5
# A host is skipped after this many consecutive connection failures. If this many hosts fail in a row, the machine is
# presumed offline and all downloads are skipped. The next import tries again.
_FAILURES_MAX: Final = 8
_HEADERS_BYTES_MAX: Final = 2**20  # includes the framing of a chunked body
_HEADERS: Final = {"Accept": "image/jpeg, image/png, image/webp", "Accept-Encoding": "identity"}
_OURS: Final = re.compile(r"(?:\A|/pictures/)([0-9a-f]{16})[/.]large(?:\.webp)?\Z")


def file_name(image_hash: str, size: Size) -> str:
    """Return the file name under which an image is exported."""
    return f"{image_hash}.{size}.webp"


def hash_in(source: str) -> str:
    """Return the image hash if `source` comes from one of our exports, otherwise an empty string."""
    found = _OURS.search(source)
    return found[1] if found is not None else ""


class ImageSources:
    """Fetches the images for one import. Create it with `image_sources`."""

    def __init__(self, session: aiohttp.ClientSession, folder: Path | None) -> None:
        self._session = session
        self._folder = folder.resolve() if folder is not None else None
        self._failures: Counter[str] = Counter()  # by host, since its last response
        self._silent_hosts: set[str] = set()  # since the last response from any host
        self._places = asyncio.Semaphore(_AT_ONCE)
        self._recent: LRUCache[str, ResizedImage] = LRUCache(_RECENT_MAX)
        self._resizing = asyncio.Lock()  # one resize can take a full core and several hundred MB

    async def get(self, source: str) -> ResizedImage:
        """Return the image for a URL or file name, preferring a local file with the same name. Raises `Refused`."""
        async with self._places:
            image = self._recent[source] = self._recent.get(source) or await self._fetch(source)
            return image

    async def _fetch(self, source: str) -> ResizedImage:
        try:
            path = self._path_of(source)
            if path is None:
                content = await self._download(source)
            else:
                content = await asyncio.to_thread(_read, path, IMAGE_BYTES_MAX)
            if len(content) > IMAGE_BYTES_MAX:
                raise Refused("picture_invalid", source)
            async with self._resizing:
                return await asyncio.to_thread(self._image_of, content, hash_in(source))
        except Problem:
            raise Refused("picture_invalid", source) from None
        except (OSError, ValueError):  # includes malformed paths and URLs
            raise Refused("picture_missing", source) from None

    def check(self, source: str) -> None:
        """Raise `Refused` unless `source` is a URL or a file in the directory. Used for dry runs."""
        if not _is_address(source) and self._path_of(source) is None:
            raise Refused("picture_missing", source)

    def _path_of(self, source: str) -> Path | None:
        if self._folder is None:
            return None
        name = unquote(re.split(r"[?#]", source)[0]) if _is_address(source) else source.replace("\\", "/")
        names = [file_name(hash_in(source), "large")] if hash_in(source) else []
        for one in (*names, name.partition("/uploads/")[2] or name, PurePosixPath(name).name):
            try:
                path = (self._folder / one).resolve()
                if path.is_relative_to(self._folder) and path.is_file():
                    return path
            except (OSError, ValueError):  # not a valid file name
                continue
        return None

    def _image_of(self, content: bytes, our_hash: str) -> ResizedImage:
        """Resize an image. A pair of files from our own export is reused unchanged to avoid losing quality."""
        image = resize_upload(content)
        small = self._folder / file_name(our_hash, "small") if self._folder is not None and our_hash else None
        if small is not None and small.is_file() and len(content) <= FILE_BYTES_MAX["large"]:
            same = image_of_files({"small": _read(small, FILE_BYTES_MAX["small"]), "large": content})
            return same if same.hash == our_hash else image
        return image

    async def _download(self, source: str) -> bytes:
        if not _is_address(source):
            raise Refused("picture_missing", source)
        url = URL(f"https:{source}" if source.startswith("//") else source)
        host = f"{url.host}:{url.port}"
        if self._failures[host] >= _FAILURES_MAX or len(self._silent_hosts) >= _FAILURES_MAX:
            raise Refused("picture_unreachable", source)
        content = bytearray()
        try:
            async with (
                asyncio.timeout(TIMEOUT_S),
                self._session.get(url, headers=_HEADERS, max_redirects=_REDIRECTS_MAX) as response,
            ):
                while response.status == 200 and len(content) <= IMAGE_BYTES_MAX:
                    if not (part := await response.content.readany()):
                        break
                    content += part
        except (aiohttp.ClientError, OSError, ValueError) as error:  # a timeout is an OSError
            if is_internal_address_error(error):
                raise Refused("picture_internal", source) from None
            self._failures[host] += 1
            self._silent_hosts.add(host)
            raise Refused("picture_unreachable", source) from None
        del self._failures[host]
        self._silent_hosts.clear()
        if response.status != 200:
            raise Refused("picture_unreachable", source)
        return bytes(content)


@asynccontextmanager
async def image_sources(folder: Path | None = None, allowed: Networks = ()) -> AsyncIterator[ImageSources]:
    """Open the image sources for one import. `allowed` lists the internal networks that may be contacted."""
    async with webhook_session(allowed, IMAGE_BYTES_MAX + _HEADERS_BYTES_MAX) as session:
        yield ImageSources(session, folder)


def _is_address(source: str) -> bool:
    return source.lower().startswith(("https://", "http://", "//"))


def _read(path: Path, bytes_max: int) -> bytes:
    with path.open("rb") as file:
        return file.read(bytes_max + 1)
