"""A helpful error for using `with` where `async with` is required.

Python 3.14 has this built in. Delete the module once older versions are no longer supported.
"""

from __future__ import annotations

from typing import TYPE_CHECKING


class AsyncOnlyContext:
    """Base class for context managers that only support `async with`."""

    __slots__ = ()

    if not TYPE_CHECKING:  # hidden so that type checkers still report the mistake

        def __enter__(self):
            raise TypeError(f"this {type(self).__name__} belongs to an asyncio client: write `async with`, not `with`")

        def __exit__(self, *_):
            """Do nothing. Python requires this method to exist before it calls `__enter__`."""
