"""Tells a program that wrote `with` for a block of the asyncio client to write `async with`.

Python 3.14 does so by itself. Delete this module when no older Python is supported.
"""

from __future__ import annotations

from typing import TYPE_CHECKING


class AsyncBlock:
    """Base of the objects that are used with `async with`."""

    __slots__ = ()

    if not TYPE_CHECKING:  # without these methods, a type checker reports the mistake

        def __enter__(self):
            raise TypeError(f"this {type(self).__name__} belongs to an asyncio client: write `async with`, not `with`")

        def __exit__(self, *_):
            """Python looks for this method before it calls `__enter__`."""
