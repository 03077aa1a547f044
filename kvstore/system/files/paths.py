"""Makes paths absolute, so that they remain valid if the program changes its working directory.

Every long-lived path, such as a data directory or backup, is made absolute where it enters: in the Python API or a
command-line option. Lower layers rely on this.
"""

from __future__ import annotations

import os

from kvstore.protocol.errors import StartupError


def absolute_path(path: str | os.PathLike[str]) -> str:
    """Return `path` as an absolute path, expanding a leading `~` unless a file with that literal name exists.

    Raises `StartupError` if the path is empty, or is relative to a deleted working directory.
    """
    text = os.fsdecode(path)
    if not text:
        raise StartupError("the path is empty: specify a directory or file")
    if text.startswith("~") and not os.path.lexists(text):
        text = os.path.expanduser(text)
    try:
        return os.path.abspath(text)
    except FileNotFoundError as error:
        raise StartupError(
            f"{text} is relative, but the working directory was deleted: use an absolute path, or change directory"
        ) from error
