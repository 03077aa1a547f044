"""The file with all data of a person, from both services.

A customer may have any number of orders. So the file is sent while its pages are read. If a service fails in the
middle, the connection is broken off, and the browser shows a failed download.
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

_ORDERS: Final = "/v1/order-exports"


async def export_account(visit: Visit, user_id: str | None = None, guest_email: str = "") -> web.Response:
    """Return the data of the visitor's account. An admin gets that of `user_id`, and the orders that guests have placed
    with `guest_email`. Raises `Refusal`."""
    path = f"/v1/users/{user_id or 'me'}"
    lists = {
        "orders": await items(visit.orders, _ORDERS, user_id=user_id),
        "carts": await items(visit.orders, "/v1/cart-exports", user_id=user_id),
        "credit_entries": await items(visit.users, f"{path}/credit-entries"),
    }
    if guest_email:
        lists["orders_as_guest"] = await guest_orders(visit, guest_email)
    return _file("account.json", (await visit.users.send("GET", f"{path}/export")).body, lists)


async def export_guest(visit: Visit, email: str) -> web.Response:
    """Return the orders that guests have placed with this email. Raises `Refusal`."""
    return _file("guest-orders.json", b"null", {"orders": await guest_orders(visit, email)})


async def guest_orders(visit: Visit, email: str) -> AsyncIterator[Raw]:
    """Return the exports of a guest's orders, as `items` does."""
    return await items(visit.orders, _ORDERS, guest_email=email)


async def items(service: Service, path: str, **parameters: str | None) -> AsyncIterator[Raw]:
    """Return all items of a list. The first page is read at once, so that a refusal comes before the file has begun."""

    async def read(after: str | None) -> paging.Page[Raw]:
        return await service.get(path, paging.Page[Raw], limit=100, starting_after=after, **parameters)

    async def beginning_with(page: paging.Page[Raw]) -> AsyncIterator[Raw]:
        while True:
            for item in page.data:
                yield item
            if page.next_cursor is None:
                return
            page = await read(page.next_cursor)

    return beginning_with(await read(None))


def _file(file_name: str, account: bytes, lists: dict[str, AsyncIterator[Raw]]) -> web.Response:
    async def content() -> AsyncIterator[bytes]:
        yield b'{\n"account": ' + indented(account)
        for name, found in lists.items():
            yield b',\n"%b": [' % name.encode()
            comma = b""
            async for item in found:
                yield comma + indented(bytes(item))
                comma = b", "
            yield b"]"
        yield b"\n}\n"

    headers = {"Content-Disposition": f'attachment; filename="{file_name}"'}
    return web.Response(body=content(), content_type="application/json", headers=headers)
