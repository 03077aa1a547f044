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

_ORDERS: Final = "/v1/order-exports"


async def export_account(visit: Visit, user_id: str | None = None, guest_email: str = "") -> web.Response:
    """Export the visitor's account. Raises `Refusal`.

    Admins can pass `user_id` to export another account, and `guest_email` to include guest orders.
    """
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
    """Export the guest orders placed with this email address. Raises `Refusal`."""
    return _file("guest-orders.json", b"null", {"orders": await guest_orders(visit, email)})


async def guest_orders(visit: Visit, email: str) -> AsyncIterator[Raw]:
    """Return an iterator over the guest orders placed with this email address, as raw JSON."""
    return await items(visit.orders, _ORDERS, guest_email=email)


async def items(service: Service, path: str, **parameters: str | None) -> AsyncIterator[Raw]:
    """Return an iterator over all items of a paginated list.

    The first page is fetched eagerly, so that errors are raised before the download starts.
    """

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
