"""Helpers for the tests of calls that a program makes inside a transaction or a lock's block."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextvars import Context
from typing import Any

from kvstore import Client


async def elsewhere(call: Coroutine[Any, Any, Any]) -> Any:
    """Make a call as another part of the program would, outside any enclosing block."""
    return await asyncio.create_task(call, context=Context())


async def contents(kv: Client) -> dict[str, str]:
    return {record.key.decode(): record.text async for record in kv.scan() if not record.key.startswith(b"_")}
