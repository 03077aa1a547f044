"""Lets an outside module add pages: `python -m services pages --extension module:function`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path

from aiohttp import web
from msgspec import Struct

import kvstore
from services.pages.serving.routing import Page
from services.pages.visitor.visit import Site, TestCard


class Extension(Struct, frozen=True, kw_only=True):
    """More pages. `overlay` is a folder like the owner's, which wins over it. `test_cards` become those of the `Site`.

    - `admit` sees each request for any page first, and may raise `Refusal`.
    - `close` is awaited when the process stops.
    """

    pages: Sequence[Page]
    overlay: Path
    test_cards: Mapping[str, Sequence[TestCard]]
    admit: Callable[[web.Request], None]
    close: Callable[[], Awaitable[None]]


OpenExtension = Callable[[kvstore.Client, Site], Extension]
