"""The seller details and legal texts included in order confirmations."""

from __future__ import annotations

import asyncio
import time
from typing import Final, NamedTuple

import kvstore
from services.contracts.catalogue.descriptions import with_line_breaks
from services.contracts.invoices import Invoicing
from services.contracts.shop import SHOP_CACHE_TTL_S, TextBody, TextName
from services.orders.records.invoices import SETTINGS_KEY, decode_settings
from services.orders.records.settings import read_text
from services.shared.emails.mailers import Attachment

# Attached rather than linked, because customers need a durable copy and the shop does not keep old versions.
_ATTACHED_TEXTS: Final = (TextName.TERMS, TextName.RETURNS, TextName.IMPRINT)


class LegalInfo(NamedTuple):
    """The legal content of a confirmation. `invoicing` holds the seller details, if configured."""

    invoicing: Invoicing | None = None
    attachments: tuple[Attachment, ...] = ()


class LegalInfoCache:
    """Caches `LegalInfo` for `SHOP_CACHE_TTL_S` to avoid extra reads on each sale. One instance per process."""

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._by_language: dict[str, LegalInfo] = {}
        self._cleared_at = float("-inf")
        self._lock = asyncio.Lock()

    async def recent(self, language: str) -> LegalInfo:
        """Return the legal content for a language such as `zh`. Raises `KvError`."""
        async with self._lock:
            if time.monotonic() - self._cleared_at >= SHOP_CACHE_TTL_S:
                self._by_language, self._cleared_at = {}, time.monotonic()
            if language not in self._by_language:
                settings = await self._store.get(SETTINGS_KEY)
                texts = {name: await read_text(self._store, name, language) for name in _ATTACHED_TEXTS}
                files = tuple(_attachment(name, stored[0]) for name, stored in texts.items() if stored)
                self._by_language[language] = LegalInfo(decode_settings(settings.value) if settings else None, files)
            return self._by_language[language]


def _attachment(name: TextName, body: TextBody) -> Attachment:
    if not body.is_html:
        return Attachment(f"{name}.txt", body.text)
    head = f'<!doctype html><html lang="{body.language}"><meta charset="utf-8">'
    return Attachment(f"{name}.html", head + with_line_breaks(body.text))
