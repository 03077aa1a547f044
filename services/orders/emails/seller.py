"""The seller details and legal texts included in order confirmations."""

from __future__ import annotations

import asyncio
import time
from typing import Final, NamedTuple

import kvstore
from services.contracts.catalogue.descriptions import with_line_breaks
from services.contracts.invoices import Invoicing
from services.contracts.shop import FRESH_S, TextBody, TextName
from services.orders.records.invoices import SETTINGS_KEY, decode_settings
from services.orders.records.settings import read_text
from services.shared.emails.mailers import Attachment

# Attached rather than linked, because customers need a durable copy and the shop does not keep old versions.
_ATTACHED: Final = (TextName.TERMS, TextName.RETURNS, TextName.IMPRINT)


class Papers(NamedTuple):
    """The legal content of a confirmation. `invoicing` holds the seller details, if configured."""

    invoicing: Invoicing | None = None
    attachments: tuple[Attachment, ...] = ()


class KnownPapers:
    """Caches `LegalInfo` for `FRESH_S` to avoid extra reads on each sale. One instance per process."""

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._by_language: dict[str, Papers] = {}
        self._emptied_s = float("-inf")
        self._reading = asyncio.Lock()

    async def recent(self, language: str) -> Papers:
        """Return the legal content for a language such as `zh`. Raises `KvError`."""
        async with self._reading:
            if time.monotonic() - self._emptied_s >= FRESH_S:
                self._by_language, self._emptied_s = {}, time.monotonic()
            if language not in self._by_language:
                settings = await self._store.get(SETTINGS_KEY)
                texts = {name: await read_text(self._store, name, language) for name in _ATTACHED}
                files = tuple(_attachment(name, found[0]) for name, found in texts.items() if found)
                self._by_language[language] = Papers(decode_settings(settings.value) if settings else None, files)
            return self._by_language[language]


def _attachment(name: TextName, body: TextBody) -> Attachment:
    if not body.is_html:
        return Attachment(f"{name}.txt", body.text)
    head = f'<!doctype html><html lang="{body.language}"><meta charset="utf-8">'
    return Attachment(f"{name}.html", head + with_line_breaks(body.text))
