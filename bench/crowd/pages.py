"""`python -m bench.crowd.pages pages …`: run the storefront with a test card, in any number of processes.

The shop itself offers test cards only through `--extension`, which is limited to one process.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from demo.sandbox.adapter import CARD
from services.__main__ import main
from services.pages import app
from services.pages.visitor.visit import Site, TestCard

_original_load_site = app.load_site


def _load_site_with_card(*arguments: Any, **options: Any) -> Site:
    cards = {CARD.name: [TestCard("tok_ok", "4242", "Payment succeeds")]}
    return replace(_original_load_site(*arguments, **options), test_cards=cards)


if __name__ == "__main__":
    app.load_site = _load_site_with_card
    main()
