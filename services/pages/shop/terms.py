"""The shop's terms and its returns policy. A shop replaces the examples with its own files (`--texts`)."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Final

from services.pages.reader import LANGUAGES
from services.pages.rendering import View
from services.pages.routing import Page
from services.pages.visit import Visit
from services.pages.wording import N_
from services.shared.web.serve import CannotServe

# The title and the example of each text.
_TEXTS: Final = {
    "terms": (
        N_("Terms of sale"),
        N_(
            "The checkout shows all costs before you order. We reserve the goods until the time that your order shows."
            " If it is not paid by then, the order ends and you owe nothing."
        ),
    ),
    "returns": (
        N_("Returns policy"),
        N_(
            "Until your order is shipped, you can cancel it on its page. After the delivery, you can ask for a return"
            " there. When we have received the goods, we refund what you paid for them."
        ),
    ),
}


def read_texts(directory: Path) -> dict[str, str]:
    """Return the shop's own texts, by `NAME.LANGUAGE`. The file `terms.txt` is for each language that has no file such
    as `terms.zh.txt`. Raises `CannotServe`."""
    texts = {}
    for name in _TEXTS:
        for language in LANGUAGES:
            own = directory / f"{name}.{language}.txt"
            path = own if own.exists() else directory / f"{name}.txt"
            try:
                texts[f"{name}.{language}"] = path.read_text(encoding="utf-8").strip()
            except (OSError, UnicodeDecodeError) as error:
                raise CannotServe("startup_failed", f"--texts needs {path} as a text in UTF-8: {error}") from None
    return texts


async def _show(name: str, visit: Visit) -> View:
    title, example = map(visit.reader.text, _TEXTS[name])
    own = visit.site.texts.get(f"{name}.{visit.reader.language}")
    return View("shop/terms.html", heading=title, text=own or example, is_example=not own)


PAGES: Final = [Page(f"/{name}", partial(_show, name)) for name in _TEXTS]
