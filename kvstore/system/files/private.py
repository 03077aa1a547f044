"""Files and directories that only their owner can access, for data, backups and keys.

Permissions are set at creation, because another user could open the file before a later `chmod`. The umask can only
restrict them further.
"""

from __future__ import annotations

import errno
import os
import shlex
import stat
from contextlib import ExitStack
from pathlib import Path, PurePath

from kvstore.protocol.errors import StartupError

# Ample for a name and a secret.
_SECRET_BYTES_MAX = 4096


def private_opener(path: str, flags: int, dir_fd: int | None = None) -> int:
    """Open a file, creating it with owner-only permissions. Pass this as the `opener` argument of `open`."""
    return os.open(path, flags, 0o600, dir_fd=dir_fd)


class NotRegularFile(OSError):
    """The path refers to a symbolic link, a directory or a special file."""


def regular_file_opener(path: str, flags: int, dir_fd: int | None = None) -> int:
    """Open a file like `private_opener`, but raise `NotRegularFile` unless it is a regular file.

    Use this in directories that others can write to, where a link could point anywhere and a named pipe could block
    indefinitely. Opening a directory for writing raises `IsADirectoryError`.
    """
    try:
        fd = private_opener(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd)
    except OSError as error:
        if error.errno not in (errno.ELOOP, errno.ENXIO):  # ELOOP: a link. ENXIO: a socket or readerless pipe
            raise
    else:
        if stat.S_ISREG(os.fstat(fd).st_mode):
            return fd
        os.close(fd)
    raise NotRegularFile(errno.EINVAL, "symbolic links and special files are not allowed here", path)


def open_directory_nofollow(path: str) -> int:
    """Open a directory, creating it and its parents if necessary, and return its descriptor.

    Raises OSError, specifically `NotADirectoryError` if any path component is a symbolic link.
    """
    flags = getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY | os.O_NOFOLLOW  # O_PATH needs no read access
    with ExitStack() as stack:
        fd = None
        for part in PurePath(path).parts:
            if not os.access(part, os.F_OK, dir_fd=fd, follow_symlinks=False):
                os.mkdir(part, 0o700, dir_fd=fd)
            stack.callback(os.close, fd := os.open(part, flags, dir_fd=fd))
        return os.open(".", os.O_RDONLY, dir_fd=fd)


def make_private_directory(path: str | Path) -> None:
    """Create a directory and any missing parents, unless it already exists. Raises OSError."""
    for directory in (*reversed(Path(path).parents), Path(path)):
        if not directory.is_dir():
            directory.mkdir(mode=0o700, exist_ok=True)


def is_private(info: os.stat_result) -> bool:
    """Return whether other users can neither read nor modify a file.

    A file owned by root may be group-readable, which is the usual way to share a key with a service.
    """
    forbidden_bits = 0o037 if info.st_uid == 0 else 0o077
    return not info.st_mode & forbidden_bits


def check_private(path: str) -> None:
    """Check that a secret file `is_private`. Call this before reading it.

    Pipes and devices are not checked. Raises `StartupError` (`file_not_private`) or OSError.
    """
    info = os.stat(path)
    if os.name == "posix" and stat.S_ISREG(info.st_mode) and not is_private(info):
        raise StartupError(
            f"other users of this machine can read or change {path}: run `chmod 600 {shlex.quote(path)}`. If they may "
            "have read it, replace the secrets that it contains",
            code="file_not_private",
        )


def read_private(path: str) -> str:
    """Return the contents of a small secret file, stripped of surrounding whitespace.

    Raises `StartupError` (`file_not_private`), or `ValueError` if the file is unreadable or too large.
    """
    try:
        check_private(path)
        with open(path, encoding="utf-8-sig") as file:
            text = file.read(_SECRET_BYTES_MAX + 1)
    except UnicodeError:
        raise ValueError(f"{path} is not UTF-8 text: save it as UTF-8") from None
    except OSError as error:
        raise ValueError(f"cannot read {path}: {error}") from None
    if len(text) > _SECRET_BYTES_MAX:
        raise ValueError(f"{path} is too large for a secret file (more than {_SECRET_BYTES_MAX:,} bytes)")
    return text.strip()
