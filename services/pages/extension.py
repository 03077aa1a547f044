"""The hook that lets an external module add pages: `python -m services pages --extension module:function`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path

from aiohttp import web
from msgspec import Struct

import kvstore
from services.pages.serving.routing import Page
from services.pages.visitor.visit import Site, TestCard


class Extension(Struct, frozen=True, kw_only=True):
    """Additional pages and their resources.

    - `overlay`: an overlay directory. The owner's overlay takes precedence over it.
    - `test_cards`: replaces `Site.test_cards`.
    - `admit`: called before every page request. It may raise `Refusal`.
    - `close`: awaited at shutdown.
    """

    pages: Sequence[Page]
    overlay: Path
    test_cards: Mapping[str, Sequence[TestCard]]
    admit: Callable[[web.Request], None]
    close: Callable[[], Awaitable[None]]


ExtensionFactory = Callable[[kvstore.Client, Site], Extension]
