"""Makes paths absolute, so that they still lead to the same place when the program changes its working directory.

Every path that a program keeps, such as a data directory or a backup, comes in through `open_embedded` or an option of
a command. There it is made absolute. The code below relies on this.
"""

from __future__ import annotations

import os

from kvstore.protocol.errors import StartupError


def absolute_path(path: str | os.PathLike[str]) -> str:
    """Return the absolute form of a path. A `~` at the beginning is the home directory, unless there is a file of that
    name. Raises `StartupError` for an empty path, or if the working directory was deleted."""
    text = os.fsdecode(path)
    if not text:
        raise StartupError("the path is empty: give the name of a directory or file")
    if text.startswith("~") and not os.path.lexists(text):
        text = os.path.expanduser(text)
    try:
        return os.path.abspath(text)
    except FileNotFoundError as error:
        raise StartupError(
            f"{text} is relative, and the working directory was deleted: give an absolute path, or change the directory"
        ) from error
