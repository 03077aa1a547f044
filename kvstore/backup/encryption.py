"""Encrypted files, in the format of age (https://age-encryption.org). The package pyrage does the work.

A file is encrypted while it is written, and decrypted while it is read. So no plaintext reaches the disk. pyrage
works with files, so it runs in a thread at the other end of a pipe.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from io import BufferedReader
from typing import Any, BinaryIO, Literal

from kvstore.backup.authentication import WriteKey
from kvstore.protocol.errors import Refused, StartupError
from kvstore.system.files.private import check_private
from kvstore.system.installed import not_installed

MAGIC = b"age-encryption.org/"
_BLOCK_BYTES = 64 * 1024


class Identity:
    """The private keys in a file, as `age-keygen` writes it. The file is read once, so it may be a pipe."""

    def __init__(self, path: str) -> None:
        """Raises `StartupError` if the file has no key, and OSError."""
        pyrage = _pyrage()
        check_private(path)
        with open(path, encoding="ascii", errors="replace") as opened:
            lines = [line.strip() for line in opened if line.startswith("AGE-SECRET-KEY-")]
        try:
            keys = [pyrage.x25519.Identity.from_str(line) for line in lines]
        except pyrage.IdentityError:
            keys = []
        if not keys:
            raise _unusable(f"{path} has no private key of age, which begins with AGE-SECRET-KEY-")
        self.path, self.keys = path, keys
        self.write_keys = [WriteKey.derive(str(key.to_public()), str(key)) for key in keys]

    def decrypt(self, message: bytes) -> bytes:
        """Return the clear text of what `encrypter` has made. Raises `StartupError` if no key is the right one."""
        pyrage = _pyrage()
        try:
            clear: bytes = pyrage.decrypt(message, self.keys)
        except pyrage.DecryptError as error:
            raise _unusable(f"the file cannot be decrypted with the key in {self.path}: {error}") from None
        return clear


def encrypter(recipients: Sequence[WriteKey]) -> Callable[[bytes], bytes]:
    """Return a function that encrypts one message. `recipients` and the errors are those of `encrypting`."""
    pyrage, keys = _pyrage(), _public_keys(recipients)
    return lambda message: pyrage.encrypt(message, keys)


def _public_keys(recipients: Sequence[WriteKey]) -> list[Any]:
    pyrage = _pyrage()
    try:
        return [pyrage.x25519.Recipient.from_str(key.recipient) for key in recipients]
    except pyrage.RecipientError:
        raise _unusable("a write key does not begin with a valid public key of age: copy it again") from None


def is_encrypted(file: BufferedReader) -> bool:
    """Return whether a file is encrypted. It must be at its beginning, and stays there."""
    begun = file.peek(len(MAGIC))[: len(MAGIC)]  # a pipe may have fewer bytes so far
    return bool(begun) and MAGIC.startswith(begun)


@contextmanager
def encrypting(file: BinaryIO, recipients: Sequence[WriteKey]) -> Iterator[BinaryIO]:
    """Open a stream for a block. All that is written to it gets into `file`, encrypted. The owner of any of the
    `recipients` can read it. Raises `StartupError` if one has no valid public key of age."""
    pyrage, keys = _pyrage(), _public_keys(recipients)
    with _piped("wb", lambda source: pyrage.encrypt_io(source, file, keys)) as stream:
        yield stream


@contextmanager
def decrypting(file: BinaryIO, identity: Identity) -> Iterator[BinaryIO]:
    """Open a stream for a block, with the clear text of `file`. Raises `StartupError` if the key is not the right one,
    and OSError."""
    pyrage, keys = _pyrage(), identity.keys

    def decrypt(target: BinaryIO) -> None:
        try:
            pyrage.decrypt_io(file, target, keys)
        except pyrage.DecryptError as error:
            raise _unusable(f"the file cannot be decrypted with the key in {identity.path}: {error}") from None
        except OSError as error:
            if error.errno is not None:
                raise
            raise Refused(
                f"the encrypted file is damaged ({error}): take another backup", code="backup_damaged"
            ) from None

    with _piped("rb", decrypt) as stream:
        yield stream
        while stream.read(_BLOCK_BYTES):
            pass


@contextmanager
def _piped(mode: Literal["rb", "wb"], work: Callable[[BinaryIO], None]) -> Iterator[BinaryIO]:
    """Open one end of a pipe for a block. `work` has the other end, in a thread. If `work` fails, its error is raised,
    and not the one that follows from it in the block."""
    reading, writing = os.pipe()
    near, far = (writing, reading) if mode == "wb" else (reading, writing)

    def run() -> None:
        with open(far, "rb" if mode == "wb" else "wb") as stream:
            work(stream)

    with ThreadPoolExecutor(1) as pool:
        working = pool.submit(run)
        try:
            with open(near, mode) as stream:
                yield stream
        except Exception:
            cause = working.exception()
            if cause is not None and not isinstance(cause, BrokenPipeError):
                raise cause from None
            raise
        working.result()


def _unusable(why: str) -> StartupError:
    return StartupError(why, code="key_unusable")


def _pyrage() -> Any:
    try:
        import pyrage
    except ModuleNotFoundError as missing:
        raise not_installed(missing) or missing from missing
    return pyrage
