"""Loads the images that an import file names: from a folder, or from their URLs.

The URLs are untrusted (SSRF). This module therefore uses the HTTP client of webhooks, which checks each connection
after DNS, also after a redirect. Nothing of a response is kept or shown, unless it is an image.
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

TIMEOUT_S: Final = 20.0  # for one image, with its redirects
_RECENT_MAX: Final = 32  # many products may have the same image
_AT_ONCE: Final = 8  # together they hold at most 64 MiB
_REDIRECTS_MAX: Final = 5
# After this many failed connections in a row, a host is given up. After this many hosts in a row, all are: then this
# machine does not reach the internet. The next import tries them again.
_FAILURES_MAX: Final = 8
_HEADERS_BYTES_MAX: Final = 2**20  # with the marks between the chunks of a body
_HEADERS: Final = {"Accept": "image/jpeg, image/png, image/webp", "Accept-Encoding": "identity"}
_OURS: Final = re.compile(r"(?:\A|/pictures/)([0-9a-f]{16})[/.]large(?:\.webp)?\Z")


def file_name(image_hash: str, size: Size) -> str:
    """Return the name of an image's file in our exports."""
    return f"{image_hash}.{size}.webp"


def hash_in(source: str) -> str:
    """Return the hash in a file name or address from our exports. For any other, return an empty text."""
    found = _OURS.search(source)
    return found[1] if found is not None else ""


class ImageSources:
    """One per import. `image_sources` makes it."""

    def __init__(self, session: aiohttp.ClientSession, folder: Path | None) -> None:
        self._session = session
        self._folder = folder.resolve() if folder is not None else None
        self._failures: Counter[str] = Counter()  # by host, since its last response
        self._silent_hosts: set[str] = set()  # since the last response of any host
        self._places = asyncio.Semaphore(_AT_ONCE)
        self._recent: LRUCache[str, ResizedImage] = LRUCache(_RECENT_MAX)
        self._resizing = asyncio.Lock()  # one image may need a core, and some hundred MB

    async def get(self, source: str) -> ResizedImage:
        """Return the image at an address, or in a file. The folder comes first: it may have a file with the name at
        the end of the address. Raises `Refused`."""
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
        except (OSError, ValueError):  # also a name that no file or address can have
            raise Refused("picture_missing", source) from None

    def check(self, source: str) -> None:
        """Raise `Refused` if this is neither an address nor a file in the folder. This is for a dry run."""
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
            except (OSError, ValueError):  # no file can have this name
                continue
        return None

    def _image_of(self, content: bytes, our_hash: str) -> ResizedImage:
        """Return the image of a file. The two files of our export are taken as they are, so they lose no quality."""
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
    """Open the sources of one import. `allowed` are internal networks from which images may come."""
    async with webhook_session(allowed, IMAGE_BYTES_MAX + _HEADERS_BYTES_MAX) as session:
        yield ImageSources(session, folder)


def _is_address(source: str) -> bool:
    return source.lower().startswith(("https://", "http://", "//"))


def _read(path: Path, bytes_max: int) -> bytes:
    with path.open("rb") as file:
        return file.read(bytes_max + 1)
