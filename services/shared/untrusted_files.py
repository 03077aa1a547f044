"""Opens files in a folder whose content comes from somebody with fewer rights: an overlay, or a service's directory.

A link there could lead to a secret, and a named pipe would block its reader. Checking the path first is not enough,
because the file can be replaced afterwards. These functions open it without following links, and check the open file.
"""

from __future__ import annotations

import errno
import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

_BYTES_MAX: Final = 100 * 2**20  # a sparse file must not exhaust the memory. A shop's backup takes no more either
_NOT_REGULAR: Final = "It is a link or a special file. Replace it with a copy"


def open_inside(folder: Path, name: str | Path, *, mkdir: bool = False) -> int:
    """Return a descriptor of the regular file or directory `name`, which the caller closes. Raises OSError, also if it
    has a hard link, or if a part of `name` is a symbolic link. The path of `folder` itself is trusted. With
    `mkdir`, missing parts are created as private directories."""
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        for part in Path(name).parts:
            if mkdir:
                with suppress(FileExistsError):
                    os.mkdir(part, 0o700, dir_fd=handle)
            parent, handle = handle, os.open(part, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=handle)
            os.close(parent)
        found = os.fstat(handle)
        if not (stat.S_ISDIR(found.st_mode) or (stat.S_ISREG(found.st_mode) and found.st_nlink <= 1)):
            raise OSError(errno.EINVAL, _NOT_REGULAR)
    except OSError as error:
        os.close(handle)
        why = _NOT_REGULAR if error.errno == errno.ELOOP else error.strerror
        raise OSError(error.errno, why, str(folder / name)) from None
    return handle


def read_inside(folder: Path, name: str | Path) -> bytes:
    """Return the content of a file. Raises OSError as `open_inside` does, and if it is larger than 100 MiB."""
    with open(name, "rb", opener=lambda *_: open_inside(folder, name)) as file:
        if (size := os.fstat(file.fileno()).st_size) > _BYTES_MAX:
            raise OSError(errno.EFBIG, f"It is larger than {_BYTES_MAX >> 20} MiB", str(folder / name))
        return file.read(size)
