"""Files and directories that only their owner can use: data, backups, keys.

They are private from the moment at which they are made. After a later `chmod`, somebody else might already have them
open. The umask does not matter, because it can only take rights away. (services/shared/private_files.py does the same
for the services, which may not import this.)
"""

from __future__ import annotations

import errno
import os
import shlex
import stat
from contextlib import ExitStack
from pathlib import PurePath

from kvstore.protocol.errors import StartupError

# Enough for a name and a secret. A larger file is something else.
_SECRET_BYTES_MAX = 4096


def private(path: str, flags: int, dir_fd: int | None = None) -> int:
    """Open a file, for `open(path, mode, opener=private)`. If that makes the file, only its owner can use it."""
    return os.open(path, flags, 0o600, dir_fd=dir_fd)


class NotRegularFile(OSError):
    """A path names a symbolic link, a directory or a special file."""


def regular(path: str, flags: int, dir_fd: int | None = None) -> int:
    """Open a file like `private`, in a directory that others can write to. Raises `NotRegularFile`, because a link
    could lead to any file of this machine, and a named pipe would block for ever."""
    try:
        handle = private(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd)
    except OSError as error:
        if error.errno not in (errno.ELOOP, errno.ENXIO):  # a link; a socket, or a pipe without a reader
            raise
    else:
        if stat.S_ISREG(os.fstat(handle).st_mode):
            return handle
        os.close(handle)
    raise NotRegularFile(errno.EINVAL, "symbolic links and special files are not allowed here", path)


def open_real_directory(path: str) -> int:
    """Return a descriptor of a directory, creating what is missing. Raises OSError, which is `NotADirectoryError` if
    any part of the path is a symbolic link."""
    flags = getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY | os.O_NOFOLLOW  # O_PATH needs no right to read
    with ExitStack() as stack:
        handle = None
        for part in PurePath(path).parts:
            if not os.access(part, os.F_OK, dir_fd=handle, follow_symlinks=False):
                os.mkdir(part, 0o700, dir_fd=handle)
            stack.callback(os.close, handle := os.open(part, flags, dir_fd=handle))
        return os.open(".", os.O_RDONLY, dir_fd=handle)


def make_private_directories(path: str) -> None:
    """Make a directory, and those above it that are missing. If it exists, do nothing. Raises OSError."""
    above = os.path.dirname(path.rstrip("/"))
    if above and not os.path.isdir(above):
        make_private_directories(above)
    try:
        os.mkdir(path, 0o700)
    except FileExistsError:
        if not os.path.isdir(path):
            raise


def check_private(path: str) -> None:
    """Check that other users of this machine can neither read nor change a file with a secret. Call it before you read
    the file.

    If the file belongs to root, its group may read it: that is how a system hands a key to a service. Pipes and devices
    pass. Raises `StartupError` (`file_not_private`), OSError.
    """
    found = os.stat(path)
    of_others = 0o037 if found.st_uid == 0 else 0o077
    if os.name == "posix" and stat.S_ISREG(found.st_mode) and found.st_mode & of_others:
        raise StartupError(
            f"other users of this machine can read or change {path}: run `chmod 600 {shlex.quote(path)}`. If they may "
            "have read it, replace what is secret in it",
            code="file_not_private",
        )


def read_private(path: str) -> str:
    """Return the text of a small file with a secret, without the spaces around it.

    Raises `StartupError` (`file_not_private`), and `ValueError` if the file cannot be read or is too large.
    """
    try:
        check_private(path)
        with open(path, encoding="ascii") as file:
            text = file.read(_SECRET_BYTES_MAX + 1)
    except (OSError, UnicodeError) as error:
        raise ValueError(f"cannot read {path}: {error}") from None
    if len(text) > _SECRET_BYTES_MAX:
        raise ValueError(f"{path} has more than {_SECRET_BYTES_MAX:,} bytes, so it is not a file with one secret")
    return text.strip()
