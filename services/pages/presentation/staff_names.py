"""Looks up the names that `parts.author` shows for colleagues and API keys."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from services.contracts.api_keys import API_KEY_IDS
from services.contracts.orders import is_guest
from services.contracts.users import NamesBody
from services.pages.visitor.backend import Service
from services.pages.visitor.visit import Visit


async def load_names(visit: Visit, author_ids: Iterable[int | None]) -> None:
    """Add the names of up to 100 accounts and API keys to `visit.staff_names`. Customers get none.

    The name is empty if the account or key no longer exists, and is left out if its service is unavailable.
    """
    if not visit.is_staff:
        return
    ids = {author_id for author_id in author_ids if author_id and not is_guest(author_id)} - set(visit.staff_names)
    key_ids = {author_id for author_id in ids if author_id in API_KEY_IDS}
    await asyncio.gather(
        _load(visit, visit.users, "/v1/user-names", ids - key_ids),
        _load(visit, visit.orders, "/v1/api-key-names", key_ids),
    )


async def _load(visit: Visit, service: Service, path: str, ids: set[int]) -> None:
    if not ids or service.name in visit.unavailable:
        return
    body = await visit.optional(service, service.get(path, NamesBody, ids=",".join(map(str, ids))))
    if body is not None:
        visit.staff_names |= dict.fromkeys(ids, "") | body.names
