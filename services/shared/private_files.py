"""Files that only their owner can use, and the secrets in them.

Emails, payments and logs are private from the moment at which their files are made, whatever the umask is.
(kvstore/system/files/private.py does the same for the store. Services may not import it.)

A secret never comes from the command line, because everybody on the machine can read that. It comes from an environment
variable, or from the file in `data/secrets` that has the name of the variable. If there is neither, the first process
that needs the secret makes the file. So a shop for development works at once, and no two shops have the same secret. A
running process reloads a changed file (`renewed_secret`). A changed variable needs a restart.

In the shop of `make run`, each program also has an access key for the store. Its file in `data/access` has the line
NAME:SECRET, which `?secret_file=` in a URL takes.
"""

from __future__ import annotations

import errno
import fcntl
import os
import secrets
import shlex
import shutil
import stat
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final, TypeAlias, TypeVar, cast

import structlog

import kvstore
from kvstore import unstable

T = TypeVar("T")
Renewed: TypeAlias = Callable[[], T] | T
"""A secret, or a function that returns its current value. `newest` takes both."""

SECRETS: Final = Path("data/secrets")
ADMIN: Final = "admin"  # the access key of the operator


def private(path: str, flags: int, dir_fd: int | None = None) -> int:
    """Open a file, for `open(path, mode, opener=private)`. If that makes the file, only its owner can use it."""
    return os.open(path, flags, 0o600, dir_fd=dir_fd)


def make_private_directory(path: Path) -> None:
    """Make a directory, and those above it that are missing. If it exists, do nothing. Raises OSError."""
    for missing in (*reversed(path.parents), path):
        if not missing.is_dir():
            missing.mkdir(mode=0o700, exist_ok=True)


def copy_directory(source: Path, target: Path, untrusted: str = ".") -> None:
    """Copy a directory. Below its path `untrusted`, symbolic links and special files are left out. Elsewhere, links are
    followed. Only its owner can enter the copy, also while it is written. Raises OSError."""

    def left_out(parent: str, names: list[str]) -> list[str]:
        checked = names if Path(parent).is_relative_to(source / untrusted) else []
        return [x for x in checked if stat.S_IFMT(Path(parent, x).lstat().st_mode) not in (stat.S_IFREG, stat.S_IFDIR)]

    make_private_directory(target)
    shutil.copytree(source, target, ignore=left_out, dirs_exist_ok=True)
    target.chmod(0o700)


def new_file(path: Path) -> BinaryIO:
    """Open a new file for writing, without a buffer. It replaces an earlier one. Raises OSError."""
    path.unlink(missing_ok=True)  # others may be able to use the earlier one
    return cast(BinaryIO, open(path, "xb", buffering=0, opener=private))


def replace_file(path: Path, content: bytes, dir_fd: int | None = None) -> None:
    """Write a private file atomically and durably. With `dir_fd`, `path` is a name in that directory. Raises
    OSError."""
    draft = path.with_name(f".{path.name}.new")
    with suppress(FileNotFoundError):
        os.unlink(draft, dir_fd=dir_fd)
    with open(draft, "xb", opener=partial(private, dir_fd=dir_fd)) as file:  # with a buffer, a short write raises
        file.write(content)
        file.flush()
        sync_file(file.fileno())
    os.rename(draft, path, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
    sync_directory(path.parent) if dir_fd is None else sync_file(dir_fd)


def sync_file(handle: int) -> None:
    """Make an open file survive a power failure. Raises OSError.

    On macOS, `fsync` leaves the data in the cache of the drive, and `F_FULLFSYNC` does not.
    """
    if (full_sync := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        try:
            fcntl.fcntl(handle, full_sync)
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL):  # a network share
                raise
        else:
            return
    os.fsync(handle)


def sync_directory(directory: Path) -> None:
    """Sync a directory, so that a new file in it still exists after a power failure. Raises OSError."""
    handle = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(handle)
    finally:
        os.close(handle)


def variable(name: str) -> str:
    """Return an environment variable without the spaces around it. Returns an empty text if it is not set. Raises
    `kvstore.StartupError` if it is not UTF-8."""
    value = os.environ.get(name, "").strip()
    if any("\udc80" <= character <= "\udcff" for character in value):  # this is how Python keeps other bytes
        raise kvstore.StartupError(f"{name} is not UTF-8: set it to a text")
    return value


def secret_file(name: str) -> Path:
    """Return the file of a secret, with its whole path: a message may be read in another directory."""
    return (SECRETS / name).absolute()


def secret(name: str) -> str:
    """Return the secret that is called `name`: see above. Raises `kvstore.StartupError`."""
    given = variable(name)
    if given:
        return given
    return _secret_in(secret_file(name), _kept)


def renewed_secret(name: str, parse: Callable[[str], T]) -> Callable[[], T]:
    """Return a function that returns `parse(secret)` for the newest secret. Raises `kvstore.StartupError`, as `parse`
    may do.

    If the file is wrong or missing later, the last secret stays, and the log says why."""
    first, path = parse(secret(name)), secret_file(name)
    if variable(name):
        return lambda: first

    def report(error: kvstore.KvError) -> None:
        structlog.get_logger("services").error("the old secret stays in use", name=name, error=str(error))

    return unstable.Reloader((str(path),), lambda: parse(_secret_in(path, _read)), report).get


def newest(given: Renewed[T]) -> T:
    """Return what a secret is now."""
    return given() if callable(given) else given


def _secret_in(path: Path, read: Callable[[Path], str]) -> str:
    name = path.name
    try:
        found = read(path)
    except UnicodeError:
        raise kvstore.StartupError(f"{path} holds no text: write a secret into it") from None
    except OSError as error:
        raise kvstore.StartupError(
            f"{name} is not set, and {path} cannot be used ({error.strerror}): set {name}"
        ) from None
    if not found:
        raise kvstore.StartupError(f"{path} is empty: write a secret into it, or delete it to get a new one")
    return found


def access_key(directory: Path, name: str) -> str:
    """Return the secret of an access key, from its file in the directory. If the file is missing, make it. Raises
    `kvstore.StartupError`."""
    path = (directory / name).absolute()
    try:
        owner, _, found = _kept(path, f"{name}:").rpartition(":")
    except OSError as error:
        raise kvstore.StartupError(f"cannot use {path}: {error.strerror}") from None
    if owner != name or not found:
        raise kvstore.StartupError(f"{path} needs one line, {name}:SECRET. To get a new secret, delete the file")
    return found


def _kept(path: Path, before: str = "") -> str:
    """Return the text of a private file. If it is missing, make it, with a random secret after the text `before`.
    Raises OSError, and `kvstore.StartupError`."""
    if not path.exists():
        _make_secret(path, before)
    return _read(path)


def _read(path: Path) -> str:
    _check_private(path)
    return path.read_text().strip()


def _make_secret(path: Path, before: str) -> None:
    """Make the file with a random secret. If another process makes it at the same moment, both use the same one.

    The file survives a power failure from the start: soon the store may have data that only this secret can decrypt."""
    make_private_directory(path.parent)
    draft = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    try:
        with new_file(draft) as file:
            file.write(f"{before}{secrets.token_urlsafe(24)}\n".encode())
            sync_file(file.fileno())
        with suppress(FileExistsError):
            os.link(draft, path)  # unlike a rename, it never replaces a file
    finally:
        draft.unlink(missing_ok=True)
    sync_directory(path.parent)


def _check_private(path: Path) -> None:
    found = path.stat()
    of_others = 0o037 if found.st_uid == 0 else 0o077  # the system may hand a file of root to a service by its group
    if found.st_mode & of_others:
        raise kvstore.StartupError(
            f"other users of this machine can read or change {path}: delete it to get a new secret, or run `chmod 600 "
            f"{shlex.quote(str(path))}` if nobody has read it",
            code="file_not_private",
        )
