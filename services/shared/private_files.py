"""Owner-only files, and the secrets stored in them.

Files are private from the moment they are created, regardless of the umask. This mirrors
kvstore/system/files/private.py, which services may not import.

Secrets are never passed on the command line, which other users can read. They come from an environment variable, or
from a file of the same name in `data/secrets`. If neither exists, the file is generated on first use, so development
needs no setup and no two shops share a secret. A changed file is reloaded (`reloading_secret`), but a changed variable
requires a restart.

Under `make run`, each program also has a store access key in `data/access`, in the NAME:SECRET format that
`?secret_file=` expects.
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
"""A secret, or a function that returns its current value. Read it with `current_value`."""

SECRETS: Final = Path("data/secrets")
ADMIN: Final = "admin"  # the operator's access key


def private(path: str, flags: int, dir_fd: int | None = None) -> int:
    """Open a file, creating it with owner-only permissions. Use as the `opener` argument of `open`."""
    return os.open(path, flags, 0o600, dir_fd=dir_fd)


def make_private_directory(path: Path) -> None:
    """Create an owner-only directory and any missing parents. Raises OSError."""
    for missing in (*reversed(path.parents), path):
        if not missing.is_dir():
            missing.mkdir(mode=0o700, exist_ok=True)


def copy_directory(source: Path, target: Path, untrusted: str = ".") -> None:
    """Copy a directory tree into an owner-only directory. Raises OSError.

    Symbolic links and special files under the subpath `untrusted` are skipped. Links elsewhere are followed.
    """

    def left_out(parent: str, names: list[str]) -> list[str]:
        checked = names if Path(parent).is_relative_to(source / untrusted) else []
        return [x for x in checked if stat.S_IFMT(Path(parent, x).lstat().st_mode) not in (stat.S_IFREG, stat.S_IFDIR)]

    make_private_directory(target)
    shutil.copytree(source, target, ignore=left_out, dirs_exist_ok=True)
    target.chmod(0o700)


def new_file(path: Path) -> BinaryIO:
    """Open a new private file for unbuffered writing, replacing any existing one. Raises OSError."""
    path.unlink(missing_ok=True)  # an existing file may be accessible to others
    return cast(BinaryIO, open(path, "xb", buffering=0, opener=private))


def replace_file(path: Path, content: bytes, dir_fd: int | None = None) -> None:
    """Write a private file atomically and durably. `path` is relative to `dir_fd`, if given. Raises OSError."""
    draft = path.with_name(f".{path.name}.new")
    with suppress(FileNotFoundError):
        os.unlink(draft, dir_fd=dir_fd)
    # buffered, so that a short write cannot go unnoticed.
    with open(draft, "xb", opener=partial(private, dir_fd=dir_fd)) as file:
        file.write(content)
        file.flush()
        sync_file(file.fileno())
    os.rename(draft, path, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
    sync_directory(path.parent) if dir_fd is None else sync_file(dir_fd)


def sync_file(handle: int) -> None:
    """Flush a file to stable storage. Raises OSError.

    macOS needs `F_FULLFSYNC`, because its `fsync` leaves data in the drive's cache.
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
    """Return a stripped environment variable, or "" if unset. Raises `kvstore.StartupError` if it is not UTF-8."""
    value = os.environ.get(name, "").strip()
    if any("\udc80" <= character <= "\udcff" for character in value):  # surrogate escapes of undecodable bytes
        raise kvstore.StartupError(f"{name} is not valid UTF-8")
    return value


def secret_file(name: str) -> Path:
    """Return the absolute path of a secret's file, so that error messages are unambiguous."""
    return (SECRETS / name).absolute()


def secret(name: str) -> str:
    """Return a secret from the environment or its file, generating it if needed. Raises `kvstore.StartupError`."""
    given = variable(name)
    if given:
        return given
    return _secret_in(secret_file(name), _kept)


def renewed_secret(name: str, parse: Callable[[str], T]) -> Callable[[], T]:
    """Return a getter for the parsed secret that picks up changes to its file. Raises `kvstore.StartupError`.

    If the file later becomes invalid or disappears, the error is logged and the previous value is kept.
    """
    first, path = parse(secret(name)), secret_file(name)
    if variable(name):
        return lambda: first

    def report(error: kvstore.KvError) -> None:
        structlog.get_logger("services").error(
            "cannot reload the secret; keeping the old one", name=name, error=str(error)
        )

    return unstable.Reloader((str(path),), lambda: parse(_secret_in(path, _read)), report).get


def newest(given: Renewed[T]) -> T:
    """Return the current value of a reloadable secret."""
    return given() if callable(given) else given


def _secret_in(path: Path, read: Callable[[Path], str]) -> str:
    name = path.name
    try:
        found = read(path)
    except UnicodeError:
        raise kvstore.StartupError(f"{path} is not a text file: write a secret to it") from None
    except OSError as error:
        raise kvstore.StartupError(
            f"{name} is not set, and {path} cannot be used ({error.strerror}): set {name}"
        ) from None
    if not found:
        raise kvstore.StartupError(f"{path} is empty: write a secret to it, or delete it to generate a new one")
    return found


def access_key(directory: Path, name: str) -> str:
    """Return an access key's secret, generating its file if needed. Raises `kvstore.StartupError`."""
    path = (directory / name).absolute()
    try:
        owner, _, found = _kept(path, f"{name}:").rpartition(":")
    except OSError as error:
        raise kvstore.StartupError(f"cannot use {path}: {error.strerror}") from None
    if owner != name or not found:
        raise kvstore.StartupError(f"{path} must contain one line, {name}:SECRET. Delete it to generate a new secret")
    return found


def _kept(path: Path, before: str = "") -> str:
    """Read a secret file, creating it if needed. Raises OSError or `kvstore.StartupError`."""
    if not path.exists():
        _make_secret(path, before)
    return _read(path)


def _read(path: Path) -> str:
    _check_private(path)
    return path.read_text().strip()


def _make_secret(path: Path, before: str) -> None:
    """Create a file containing `prefix` and a random secret. If processes race, the first one wins.

    The file is synced, because the store may soon hold data that only this secret can decrypt.
    """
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
    of_others = 0o037 if found.st_uid == 0 else 0o077  # root may share a file with a service's group
    if found.st_mode & of_others:
        raise kvstore.StartupError(
            f"other users of this machine can read or change {path}: delete it to get a new secret, or run `chmod 600 "
            f"{shlex.quote(str(path))}` if nobody has read it",
            code="file_not_private",
        )
