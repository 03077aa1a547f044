"""CDNs must not rewrite our HTML. They then do not compress it either, so it must reach them compressed."""

from __future__ import annotations

import aiohttp
import pytest

from tests.services.pages.serving.front_door import FrontDoor, door

__all__ = ["door"]
pytestmark = pytest.mark.integration


async def test_pages_forbid_rewriting_and_stay_compressed(door: FrontDoor) -> None:
    public = "public, max-age=0, s-maxage=5, no-transform"
    private = "no-store, no-transform"
    headers = {"Accept-Encoding": "gzip", "Sec-Fetch-Site": "same-origin"}
    for path, cache_control in {"/": public, "/sign-in": private, "/products/missing": private}.items():
        for _ in range(3):  # nginx caches the second response
            async with aiohttp.request("GET", door.url.with_path(path), headers=headers) as response:
                assert response.headers.getall("Cache-Control") == [cache_control], path
                assert response.headers["Content-Encoding"] == "gzip", path
                assert "<main" in await response.text()
