"""Master keys, which wrap a service's other keys (envelope encryption) and are never kept in the store.

Each service reads its key from `USERS_MASTER_KEY` or `ORDERS_MASTER_KEY`, or from the file of that name in
`data/secrets`, which a new shop generates (`private_files.py`). Copy it to every machine that runs the service, and
keep a safe copy separate from the backups. If it is lost, the service's personal data is unrecoverable.

The secret may list several whitespace-separated keys. The first is current, and the rest only unwrap keys from before a
`rotate-master-key`.

To use a key management service (KMS) instead, set `USERS_KEY_SERVICE` or `ORDERS_KEY_SERVICE` to a `module:function`
that returns a `MasterKey`. It is normally called only at startup.
"""

from __future__ import annotations

import hashlib
import secrets
from pathlib import Path
from typing import Final, Protocol, cast

import kvstore
from services.shared.imports import import_object
from services.shared.private_files import load_secret, read_env, replace_file, secret_file
from services.shared.store.owners import Service
from services.shared.store.sealing import DataKey, DecryptionError

# Setting names, by service.
MASTER_KEY: Final = {service: f"{service.name}_MASTER_KEY" for service in Service}
KEY_SERVICE: Final = {service: f"{service.name}_KEY_SERVICE" for service in Service}
KEY_CHARS_MIN: Final = 32  # generated keys have at least 192 random bits
_NAME_BYTES: Final = 8


class MasterKey(Protocol):
    """Wraps and unwraps the service's keys (a few hundred bytes), as a KMS does."""

    async def wrap(self, plain: bytes) -> bytes:
        """Encrypt `plain` with the current key."""

    async def unwrap(self, wrapped: bytes) -> bytes:
        """Decrypt data wrapped with the current or an earlier key. Raise `kvstore.StartupError` for an unknown key."""


class SecretMasterKey:
    """A master key loaded from a secret. Wrapped data is prefixed with a hash that identifies its key."""

    def __init__(self, service: Service, text: str) -> None:
        """Parse whitespace-separated keys. Raises `kvstore.StartupError` if one is too short."""
        self._service = service
        keys = text.split()
        if not keys or min(map(len, keys)) < KEY_CHARS_MIN:
            raise kvstore.StartupError(
                f"{MASTER_KEY[service]} needs keys of at least {KEY_CHARS_MIN} random characters",
                code="wrong_master_key",
            )
        # The keys are random, so a slow key derivation function is unnecessary.
        self._keys = {
            hashlib.sha256(b"name of " + key.encode()).digest()[:_NAME_BYTES]: DataKey(
                0, hashlib.sha256(b"master key " + key.encode()).digest()
            )
            for key in keys
        }

    def is_current(self, wrapped: bytes) -> bool:
        """Return whether `wrapped` was encrypted with the first key."""
        return wrapped.startswith(next(iter(self._keys)))

    async def wrap(self, plain: bytes) -> bytes:
        name, key = next(iter(self._keys.items()))
        return name + key.encrypt(plain)

    async def unwrap(self, wrapped: bytes) -> bytes:
        name = wrapped[:_NAME_BYTES]
        try:
            return self._keys[name].decrypt(wrapped[_NAME_BYTES:])
        except KeyError:
            available = ", ".join(key_name.hex() for key_name in self._keys)
            reason = (
                f"personal data is encrypted with master key {name.hex()}, but {MASTER_KEY[self._service]} contains "
                f"{available}"
            )
        except DecryptionError:
            reason = "the record of the shop's keys is damaged"
        raise _master_key_error(self._service, reason)


def _master_key_error(service: Service, reason: str) -> kvstore.StartupError:
    path = secret_file(MASTER_KEY[service])
    advice = f"copy the master key from a working machine or from your key backup to {path}"
    return kvstore.StartupError(f"{reason}: {advice}", code="wrong_master_key")


def add_master_key(service: Service) -> Path | None:
    """Prepend a new master key to the secret file and return its path. Raises `kvstore.StartupError`.

    Return None if the key comes from the environment or a KMS, where the operator must rotate it.
    """
    if read_env(KEY_SERVICE[service]) or read_env(MASTER_KEY[service]):
        return None
    path = secret_file(MASTER_KEY[service])
    old_keys = load_secret(MASTER_KEY[service])
    replace_file(path, f"{secrets.token_urlsafe(32)}\n{old_keys}\n".encode())
    return path


def has_master_key(service: Service) -> bool:
    """Return whether a master key is configured, without checking that it is correct."""
    name = MASTER_KEY[service]
    return bool(read_env(KEY_SERVICE[service]) or read_env(name)) or secret_file(name).exists()


def load_master_key(service: Service, *, create: bool) -> MasterKey:
    """Return a service's master key, generating a missing one if `create` is set. Raises `kvstore.StartupError`."""
    name = MASTER_KEY[service]
    function = read_env(KEY_SERVICE[service])
    if not function:
        if not (create or has_master_key(service)):
            raise _master_key_error(service, f"cannot decrypt personal data because {name} is missing")
        return SecretMasterKey(service, load_secret(name))
    try:
        return cast(MasterKey, import_object(function)())
    except (ImportError, AttributeError, ValueError) as error:
        raise kvstore.StartupError(
            f"cannot load {function!r} from {KEY_SERVICE[service]} (expected module:function): {error}",
            code="no_such_function",
        ) from None
