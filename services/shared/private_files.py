"""Owner-only files, and the secrets stored in them.

Files are private from the moment they are created, regardless of the umask.

Secrets are never passed on the command line, which other users can read. They come from an environment variable, or
from a file of the same name in `data/secrets`. If neither exists, the file is generated on first use, so development
needs no setup and no two shops share a secret. A changed file is reloaded (`reloading_secret`), but a changed variable
requires a restart.

Under `make run`, each program also has a store access key in `data/access`, in the NAME:SECRET format that
`?secret_file=` expects.
"""

from __future__ import annotations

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
from kvstore.unstable import Reloader, is_private, make_private_directory, private_opener, sync_directory, sync_file

T = TypeVar("T")
Reloadable: TypeAlias = Callable[[], T] | T
"""A secret, or a function that returns its current value. Read it with `current_value`."""

SECRETS: Final = Path("data/secrets")
ADMIN: Final = "admin"  # the operator's access key


def copy_directory(source: Path, target: Path, untrusted: str = ".") -> None:
    """Copy a directory tree into an owner-only directory. Raises OSError.

    Symbolic links and special files under the subpath `untrusted` are skipped. Links elsewhere are followed.
    """

    def ignored_names(parent: str, names: list[str]) -> list[str]:
        checked = names if Path(parent).is_relative_to(source / untrusted) else []
        return [
            name
            for name in checked
            if stat.S_IFMT(Path(parent, name).lstat().st_mode) not in (stat.S_IFREG, stat.S_IFDIR)
        ]

    make_private_directory(target)
    shutil.copytree(source, target, ignore=ignored_names, dirs_exist_ok=True)
    target.chmod(0o700)


def create_private_file(path: Path) -> BinaryIO:
    """Open a new private file for unbuffered writing, replacing any existing one. Raises OSError."""
    path.unlink(missing_ok=True)  # an existing file may be accessible to others
    return cast(BinaryIO, open(path, "xb", buffering=0, opener=private_opener))


def replace_file(path: Path, content: bytes, dir_fd: int | None = None) -> None:
    """Write a private file atomically and durably. `path` is relative to `dir_fd`, if given. Raises OSError."""
    temp_path = path.with_name(f".{path.name}.new")
    with suppress(FileNotFoundError):
        os.unlink(temp_path, dir_fd=dir_fd)
    # Use buffered I/O, so that a short write cannot go unnoticed.
    with open(temp_path, "xb", opener=partial(private_opener, dir_fd=dir_fd)) as file:
        file.write(content)
        file.flush()
        sync_file(file.fileno())
    os.rename(temp_path, path, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
    if dir_fd is None:
        sync_directory(path.parent)
    else:
        sync_file(dir_fd)


def read_env(name: str) -> str:
    """Return a stripped environment variable, or "" if unset. Raises `kvstore.StartupError` if it is not UTF-8."""
    value = os.environ.get(name, "").strip()
    if any("\udc80" <= character <= "\udcff" for character in value):  # surrogate escapes of undecodable bytes
        raise kvstore.StartupError(f"{name} is not valid UTF-8")
    return value


def secret_file(name: str) -> Path:
    """Return the absolute path of a secret's file, so that error messages are unambiguous."""
    return (SECRETS / name).absolute()


def load_secret(name: str) -> str:
    """Return a secret from the environment or its file, generating it if needed. Raises `kvstore.StartupError`."""
    value = read_env(name)
    if value:
        return value
    return _read_secret(secret_file(name), _read_or_create)


def reloading_secret(name: str, parse: Callable[[str], T]) -> Callable[[], T]:
    """Return a getter for the parsed secret that picks up changes to its file. Raises `kvstore.StartupError`.

    If the file later becomes invalid or disappears, the error is logged and the previous value is kept.
    """
    initial = parse(load_secret(name))
    path = secret_file(name)
    if read_env(name):
        return lambda: initial

    def report(error: kvstore.KvError) -> None:
        structlog.get_logger("services").error(
            "cannot reload the secret; keeping the old one", name=name, error=str(error)
        )

    return Reloader((str(path),), lambda: parse(_read_secret(path, _read)), report).get


def current_value(source: Reloadable[T]) -> T:
    return source() if callable(source) else source


def _read_secret(path: Path, read: Callable[[Path], str]) -> str:
    name = path.name
    try:
        value = read(path)
    except UnicodeError:
        raise kvstore.StartupError(f"{path} is not a text file: write a secret to it") from None
    except OSError as error:
        raise kvstore.StartupError(
            f"{name} is not set, and {path} cannot be used ({error.strerror}): set {name}"
        ) from None
    if not value:
        raise kvstore.StartupError(f"{path} is empty: write a secret to it, or delete it to generate a new one")
    return value


def access_key(directory: Path, name: str) -> str:
    """Return an access key's secret, generating its file if needed. Raises `kvstore.StartupError`."""
    path = (directory / name).absolute()
    try:
        # `_read` keeps a byte order mark, because it is part of any other secret, and keys may be derived from that.
        owner, _, value = _read_or_create(path, f"{name}:").removeprefix("\ufeff").rpartition(":")
    except UnicodeError:
        raise kvstore.StartupError(f"{path} is not UTF-8 text: save it as UTF-8") from None
    except OSError as error:
        raise kvstore.StartupError(f"cannot use {path}: {error.strerror}") from None
    if owner != name or not value:
        raise kvstore.StartupError(f"{path} must contain one line, {name}:SECRET. Delete it to generate a new secret")
    return value


def _read_or_create(path: Path, prefix: str = "") -> str:
    if not path.exists():
        _create_secret(path, prefix)
    return _read(path)


def _read(path: Path) -> str:
    _check_private(path)
    return path.read_text().strip()


def _create_secret(path: Path, prefix: str) -> None:
    """Create a file containing `prefix` and a random secret. If processes race, the first one wins.

    The file is synced, because the store may soon hold data that only this secret can decrypt.
    """
    make_private_directory(path.parent)
    temp_path = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    try:
        with create_private_file(temp_path) as file:
            file.write(f"{prefix}{secrets.token_urlsafe(24)}\n".encode())
            sync_file(file.fileno())
        with suppress(FileExistsError):
            os.link(temp_path, path)  # unlike a rename, it never replaces a file
    finally:
        temp_path.unlink(missing_ok=True)
    sync_directory(path.parent)


def _check_private(path: Path) -> None:
    if not is_private(path.stat()):  # unlike the store's commands, this applies to pipes too
        raise kvstore.StartupError(
            f"other users of this machine can read or change {path}: delete it to get a new secret, or run `chmod 600 "
            f"{shlex.quote(str(path))}` if nobody has read it",
            code="file_not_private",
        )
