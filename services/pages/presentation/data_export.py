"""Export a customer's personal data from both services as a JSON file.

The file is streamed, because a customer may have any number of orders. If a service fails partway through, the
connection is aborted and the browser reports a failed download.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Final

from aiohttp import web
from msgspec import Raw
from msgspec.json import format as indented

from services.pages.visitor.backend import Service
from services.pages.visitor.visit import Visit
from services.shared.api import paging

_ORDER_EXPORTS_PATH: Final = "/v1/order-exports"


async def export_account(visit: Visit, user_id: str | None = None, guest_email: str = "") -> web.Response:
    """Export the visitor's account. Raises `Refusal`.

    Admins can pass `user_id` to export another account, and `guest_email` to include guest orders.
    """
    path = f"/v1/users/{user_id or 'me'}"
    sections = {
        "orders": await iter_items(visit.orders, _ORDER_EXPORTS_PATH, user_id=user_id),
        "carts": await iter_items(visit.orders, "/v1/cart-exports", user_id=user_id),
        "credit_entries": await iter_items(visit.users, f"{path}/credit-entries"),
    }
    if guest_email:
        sections["orders_as_guest"] = await _guest_orders(visit, guest_email)
    return _json_download("account.json", (await visit.users.send("GET", f"{path}/export")).body, sections)


async def export_guest(visit: Visit, email: str) -> web.Response:
    return _json_download("guest-orders.json", b"null", {"orders": await _guest_orders(visit, email)})


async def _guest_orders(visit: Visit, email: str) -> AsyncIterator[Raw]:
    return await iter_items(visit.orders, _ORDER_EXPORTS_PATH, guest_email=email)


async def iter_items(service: Service, path: str, **parameters: str | None) -> AsyncIterator[Raw]:
    """Iterate over a paginated list. Fetch the first page now, so that errors are raised before the download starts."""

    async def fetch_page(after: str | None) -> paging.Page[Raw]:
        return await service.get(path, paging.Page[Raw], limit=100, starting_after=after, **parameters)

    async def iterate_from(page: paging.Page[Raw]) -> AsyncIterator[Raw]:
        while True:
            for item in page.data:
                yield item
            if page.next_cursor is None:
                return
            page = await fetch_page(page.next_cursor)

    return iterate_from(await fetch_page(None))


def _json_download(file_name: str, account: bytes, sections: dict[str, AsyncIterator[Raw]]) -> web.Response:
    async def content() -> AsyncIterator[bytes]:
        yield b'{\n"account": ' + indented(account)
        for name, items in sections.items():
            yield b',\n"%b": [' % name.encode()
            separator = b""
            async for item in items:
                yield separator + indented(bytes(item))
                separator = b", "
            yield b"]"
        yield b"\n}\n"

    headers = {"Content-Disposition": f'attachment; filename="{file_name}"'}
    return web.Response(body=content(), content_type="application/json", headers=headers)
