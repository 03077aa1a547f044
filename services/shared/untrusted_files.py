"""Safe file access in a directory that a less privileged user controls, such as an overlay.

A link could point to a secret, and a named pipe would block the reader. Checking the path first would be racy, so these
functions open it without following links and then check the descriptor.
"""

from __future__ import annotations

import errno
import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

_BYTES_MAX: Final = 100 * 2**20  # stops sparse files from exhausting memory; matches the backup limit
_NOT_REGULAR_MESSAGE: Final = "File is a link or a special file. Replace it with a copy"


def open_inside(directory: Path, name: str | Path, *, mkdir: bool = False) -> int:
    """Open a regular file or directory under the trusted path `directory`. The caller closes the descriptor.

    With `mkdir`, missing components are created as private directories. Raises OSError, including if the file has other
    hard links or any component of `name` is a symbolic link.
    """
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        for part in Path(name).parts:
            if mkdir:
                with suppress(FileExistsError):
                    os.mkdir(part, 0o700, dir_fd=fd)
            parent, fd = fd, os.open(part, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=fd)
            os.close(parent)
        info = os.fstat(fd)
        if not (stat.S_ISDIR(info.st_mode) or (stat.S_ISREG(info.st_mode) and info.st_nlink <= 1)):
            raise OSError(errno.EINVAL, _NOT_REGULAR_MESSAGE)
    except OSError as error:
        os.close(fd)
        reason = _NOT_REGULAR_MESSAGE if error.errno == errno.ELOOP else error.strerror
        raise OSError(error.errno, reason, str(directory / name)) from None
    return fd


def read_inside(directory: Path, name: str | Path) -> bytes:
    """Read a file with `open_inside`. Raises OSError, including if it is larger than 100 MiB."""
    with open(name, "rb", opener=lambda *_: open_inside(directory, name)) as file:
        if (size := os.fstat(file.fileno()).st_size) > _BYTES_MAX:
            raise OSError(errno.EFBIG, f"File is larger than {_BYTES_MAX >> 20} MiB", str(directory / name))
        return file.read(size)
