"""A storefront extension that only adds a test card to the checkout. The demo's extension would alter every page."""

from __future__ import annotations

import asyncio
from pathlib import Path

import kvstore
from demo.sandbox.adapter import CARD
from services.pages.extension import Extension
from services.pages.visitor.visit import Site, TestCard


def open_extension(store: kvstore.Client, site: Site) -> Extension:
    return Extension(
        pages=(),
        overlay=Path(__file__).parent,  # contains no templates
        test_cards={CARD.name: [TestCard("tok_ok", "4242", "Payment succeeds")]},
        admit=lambda _: None,
        close=lambda: asyncio.sleep(0),
    )
